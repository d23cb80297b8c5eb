"""A CA rotation cuts no restore, and still retires the old root."""

import asyncio

from cluster.model.label_names import STACK_LABEL
from tests.simulation.simulator.api_requests import connect
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.random_faults.workloads.specs import mounts
from tests.simulation.simulator.random_faults.workloads.stacks import EXPORTS, RESTORES, _as_archive
from tests.simulation.simulator.specs import service_spec
from tests.simulation.simulator.world import World

UPLOAD_S = 40


def restore_during_rotation(world: World, is_due) -> None:
    """Rotate the CA, and begin a slow upload as soon as `is_due` holds for the cluster."""
    m1, w1 = world.form_cluster(1, 1)
    old_root = m1.node.snapshot().cluster.ca_certificate

    def trusts_old_root(machine):
        return old_root in (machine.config.data_root / "certificates/ca.crt").read_bytes()

    async def call(client, method, path, **body):
        async with client.request(method, path, **body) as response:
            content = await response.read()
            assert response.ok, content
            return response, content

    async def slowly(archive):
        last_frame = archive.rindex(b"volumes/0")
        yield archive[:last_frame]
        await asyncio.sleep(UPLOAD_S)
        yield archive[last_frame:]

    async def operate():
        async with connect(m1) as client:
            spec = service_spec("shop_db", Mounts=mounts("shop_db"))
            spec["Labels"] = {STACK_LABEL: "shop"}
            spec["TaskTemplate"]["Placement"] = {"Constraints": ["node.role==worker"]}
            await call(client, "POST", "/services/create", json=spec)
            await asyncio.sleep(10)
            archive = _as_archive((await call(client, "GET", f"{EXPORTS}/shop"))[1])
            response, _ = await call(client, "POST", f"{RESTORES}/plan?stack=shop", data=archive)
            path = f"{RESTORES}?stack=shop&plan={(await response.json())['Fingerprint']}"

            async def rotate():
                swarm = await (await call(client, "GET", "/swarm"))[0].json()
                rotated = swarm["Spec"] | {"CAConfig": {"ForceRotate": 1}}
                update = f"/swarm/update?version={swarm['Version']['Index']}"
                await call(client, "POST", update, json=rotated)

            async def restore():
                while not is_due(m1.node.snapshot().cluster, old_root):
                    await asyncio.sleep(0.01)
                await call(client, "POST", path, data=slowly(archive))

            restoring = world.start(restore())
            await asyncio.sleep(1)
            await rotate()
            await restoring

    world.run(operate())
    world.wait_until("the old root is retired", lambda: not any(map(trusts_old_root, (m1, w1))))


@simulated
def test_rotation_waits_for_restore(world: World) -> None:
    restore_during_rotation(world, lambda _cluster, _old_root: True)


@simulated
def test_restore_waits_for_rotation(world: World) -> None:
    restore_during_rotation(world, lambda cluster, _old_root: cluster.next_ca is not None)


@simulated
def test_restore_waits_for_reconnections_after_rotation(world: World) -> None:
    restore_during_rotation(world, lambda cluster, old_root: cluster.ca_certificate != old_root)
