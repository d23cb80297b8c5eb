"""What names and VIPs mean when stacks share a network, and when services are created again."""

import json
import time
from collections.abc import Mapping
from random import Random

import pytest

from cluster.state.released_vips import QUARANTINE_S
from dataplane.dns.zone import VIP_TTL_S, Reply
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster
from tests.unit.dataplane.dns.names import names_of, received
from tests.unit.dataplane.dns.sample_plan import question

pytestmark = pytest.mark.promise("service-names")
BOTH = {"networks": ["default", "proxy"]}
SHARED = {"networks": ["proxy"]}


class Site:
    """One node with the network `proxy`, on which the service `edge` is in no stack."""

    def __init__(self, world: World, subnet: str = "10.9.0.0/24") -> None:
        self._world = world
        self.m1 = SimulatedCluster.form(world, managers=1, workers=0)["m1"]
        self.m1.hivewire(f"network create --subnet {subnet} proxy")
        self.create("edge")

    def create(self, name: str, options: str = "") -> str:
        command = f"service create --name {name} --network proxy {options} app sleep infinity"
        return self.m1.hivewire(command)

    def deploy(self, stack: str, **services: Mapping[str, object]) -> None:
        common = {"image": "app", "command": "sleep infinity"}
        content = {
            "services": {name: {**common, **keys} for name, keys in services.items()},
            "networks": {"proxy": {"external": True}},
        }
        file = self._world.root / "compose.yaml"
        file.write_text(json.dumps(content))
        self.m1.hivewire(f"stack deploy -c {file} {stack}")

    def resolve(self, caller: str, name: str) -> set[str] | None:
        """Return the answer that a service's only task gets, or None if the query is forwarded."""
        (task,) = self.m1.wait_running(caller, 1)
        return self.resolve_in(task.id, name)

    def resolve_in(self, task_id: str, name: str) -> set[str] | None:
        names = received(names_of(self._world.machines["m1"].driver.plan))
        reply = names.zone(task_id).answer(question(name), Random(0))
        return set(map(str, reply.answer.data)) if isinstance(reply, Reply) else None

    def vips(self, service: str) -> list[str]:
        found = self.m1.get(f"/services/{service}").at("Endpoint.VirtualIPs").items()
        return [it.text("Addr").partition("/")[0] for it in found]

    def assert_means(self, caller: str, name: str, service: str) -> None:
        for prefix in ("", "tasks."):
            expected = self.resolve(caller, prefix + service)
            assert expected is not None
            assert self.resolve(caller, prefix + name) == expected


@simulated
def test_name_means_the_callers_stack_on_a_private_network(world: World) -> None:
    site = Site(world)
    site.deploy("shop", web=BOTH, api={"hostname": "backend"})
    site.deploy("blog", api=SHARED, backend=SHARED)
    site.assert_means("shop_web", "api", "shop_api")
    assert site.resolve("shop_web", "backend") == site.resolve("shop_web", "tasks.shop_api")
    assert site.resolve("shop_web", "api.proxy") == set(site.vips("blog_api"))
    assert len(site.m1.tasks("shop_web")) == 1


@simulated
def test_name_means_the_callers_stack_on_one_shared_network(world: World) -> None:
    site = Site(world)
    for stack in ("blog", "shop"):
        dnsrr = {**SHARED, "deploy": {"endpoint_mode": "dnsrr"}}
        site.deploy(stack, web=SHARED, api=SHARED, db=dnsrr)
    for stack in ("blog", "shop"):
        for name in ("api", "db"):
            site.assert_means(f"{stack}_web", name, f"{stack}_{name}")
        assert site.resolve(f"{stack}_web", "api.proxy") == set(site.vips(f"{stack}_api"))
    # The only replica can still bind to its name.
    assert site.resolve("shop_api", "api") == site.resolve("edge", "tasks.shop_api")

    site.m1.hivewire("service scale shop_api=0 shop_db=0")
    time.sleep(10)
    assert site.resolve("shop_web", "api") == set(site.vips("shop_api"))
    for name in ("tasks.api", "db", "tasks.db", "db.proxy"):
        assert site.resolve("shop_web", name) == set()


@simulated
def test_name_of_an_unreachable_service_does_not_lead_to_another_stack(world: World) -> None:
    site = Site(world)
    site.deploy("blog", db=SHARED)
    site.deploy("shop", web=SHARED)
    site.assert_means("shop_web", "db", "blog_db")
    site.deploy("shop", web=SHARED, db={})
    assert site.resolve("shop_web", "db") is None
    site.m1.hivewire("service rm shop_db")
    time.sleep(1)
    site.assert_means("shop_web", "db", "blog_db")


@simulated
def test_stopping_task_of_a_removed_stack_does_not_reach_another_stack(world: World) -> None:
    site = Site(world)
    site.deploy("blog", db=SHARED)
    site.deploy("shop", web=SHARED, db={})
    (task,) = site.m1.wait_running("shop_web", 1)
    world.machines["m1"].driver.busy.add(task.id)  # a client keeps it running for the stop delay
    site.m1.hivewire("service rm shop_web shop_db")
    time.sleep(0.5)
    assert site.resolve_in(task.id, "blog_db") == set(site.vips("blog_db"))
    assert site.resolve_in(task.id, "db") is None


@simulated
def test_stopping_task_keeps_both_its_own_names_and_those_of_other_stacks(world: World) -> None:
    site = Site(world)
    site.deploy("infra", postgres=SHARED, cache=SHARED, queue=SHARED)
    site.deploy("shop", web=SHARED, cache=SHARED, queue={})
    (task,) = site.m1.wait_running("shop_web", 1)
    world.machines["m1"].driver.busy.add(task.id)  # a client keeps it running for the stop delay
    for services in ("shop_cache shop_queue", "shop_web"):
        site.m1.hivewire(f"service rm {services}")
        time.sleep(0.5)
    assert site.resolve_in(task.id, "postgres") == set(site.vips("infra_postgres"))
    for name in ("cache", "queue"):
        assert site.resolve_in(task.id, name) is None


@simulated
def test_new_stack_does_not_change_a_name_for_a_third_party(world: World) -> None:
    site = Site(world)
    site.create("redis")
    site.deploy("shop", api=SHARED)
    site.deploy("blog", api=SHARED, redis=SHARED)
    site.assert_means("edge", "api", "shop_api")
    assert site.resolve("edge", "redis") == set(site.vips("redis"))

    site.deploy("canary", next={"networks": {"proxy": {"aliases": ["redis"]}}})
    shared = site.resolve("edge", "redis") or set()
    assert shared >= {*site.vips("redis"), *site.vips("canary_next")}


@simulated
def test_recreated_stack_gets_its_vips_back(world: World) -> None:
    site = Site(world)
    site.deploy("shop", api=BOTH, web=BOTH)
    before = site.vips("shop_web")
    site.m1.hivewire("stack rm shop")
    time.sleep(2 * QUARANTINE_S)
    site.create("other", "--replicas 3")
    site.deploy("shop", web=BOTH)
    assert site.vips("shop_web") == before

    site.m1.hivewire("service update --network-rm proxy shop_web")
    site.create("another")
    site.m1.hivewire("service update --network-add proxy shop_web")
    assert sorted(site.vips("shop_web")) == sorted(before)


@simulated
def test_full_network_reuses_a_vip_only_after_its_ttl(world: World) -> None:
    site = Site(world, "10.9.0.0/29")
    for name in ("a", "b", "c"):
        site.create(name, "--replicas 0")
    last = site.vips("c")
    site.m1.hivewire("service rm c")
    site.create("d", "--detach --replicas 0")
    time.sleep(VIP_TTL_S)
    assert site.vips("d") == []
    time.sleep(QUARANTINE_S - VIP_TTL_S + 1)
    assert site.vips("d") == last

    site.m1.hivewire("service rm d")
    site.create("d", "--detach --replicas 0")
    time.sleep(1)
    assert site.vips("d") == last


@simulated
def test_first_interface_is_on_the_stacks_own_network(world: World) -> None:
    site = Site(world)
    site.deploy("shop", web=BOTH)
    (task,) = site.m1.wait_running("shop_web", 1)
    plan = world.machines["m1"].driver.plan
    (sandbox,) = (it for it in plan.sandboxes if it.id == task.id)
    names = {network.id: network.name for network in plan.networks}
    assert [names[it.network] for it in sandbox.interfaces] == ["shop_default", "proxy"]
