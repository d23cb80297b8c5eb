"""Runs the workloads under faults, and then expects the cluster to recover without help."""

from __future__ import annotations

import base64
import time
from collections.abc import Iterator, Sequence
from random import Random

from cluster.client.api import Client
from cluster.model.problems import Problem
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.random_faults.faults import Faults
from tests.simulation.simulator.random_faults.invariants import Invariants
from tests.simulation.simulator.random_faults.unlocking import Unlocker
from tests.simulation.simulator.random_faults.workloads import (
    DB_PORT,
    SECRET,
    WEB_PORT,
    Workloads,
    db_spec,
    job_spec,
)
from tests.simulation.simulator.specs import service_spec
from tests.simulation.simulator.world import World

DURATION_S = 300.0
RECOVERY_S = 400.0
"""Allows for a CA rotation, and for the time for which a task's crashes remain a problem."""
PROBE_PORT = 9000
ENCRYPTED_EVERY = 3


class Run:
    """A cluster that runs the workloads' services, and whose invariants are being checked."""

    def __init__(self, world: World, machines: Sequence[Machine]) -> None:
        self.machines = machines
        self.workloads = Workloads(world, machines)
        self._world = world
        self._invariants = Invariants(world, machines)
        self._checks = world.start(self._invariants.run())
        world.run(self.workloads.deploy())
        world.converge(lambda: unserved_ports(machines, {WEB_PORT: 3, DB_PORT: 1}))
        time.sleep(1)  # the managers learn that `seed` has completed

    def expect_recovery(self) -> None:
        """Check that everything works again, and that removing the services leaves nothing."""
        world = self._world
        machines = self.machines
        world.note("all faults have ended")
        world.wait_until(
            "the cluster accepts writes", lambda: undo_operations(machines), RECOVERY_S
        )
        world.converge(lambda: deviations(machines), RECOVERY_S)
        world.wait_until("the job is on schedule", self._invariants.is_job_on_schedule, RECOVERY_S)
        world.run(self.workloads.check_ledger(), self.workloads.check_keys())
        self._checks.cancel()
        assert not list(copies_of_secret(world))

        world.note("the cluster has recovered: start a new task on each node")
        probe = service_spec("probe", port=PROBE_PORT) | {"Mode": {"Global": dict[str, object]()}}
        client_of(machines).post("/services/create", body=probe)
        world.converge(lambda: unserved_ports(machines, {PROBE_PORT: len(machines)}))

        world.note("remove all services")
        for service in client_of(machines).get("/services").items():
            client_of(machines).delete(f"/services/{service.text('ID')}")
        world.converge(lambda: leftovers(machines))


def run(world: World, duration_s: float = DURATION_S) -> None:
    rng = Random(world.seed)
    raft = {"SnapshotInterval": rng.choice((50, 10_000)), "LogEntriesForSlowFollowers": 10}
    is_encrypted = world.seed % ENCRYPTED_EVERY == 0
    world.note(f"the cluster {'encrypts' if is_encrypted else 'does not encrypt'} all networks")
    machines = world.form_cluster(3, 2, Spec={"Raft": raft}, EncryptNetworks=is_encrypted)
    cluster = Run(world, machines)
    faults = Faults(world, machines)
    workloads = cluster.workloads
    unlocker = Unlocker(workloads)
    for machine in machines:
        world.start(unlocker.run(machine))

    until = world.loop.now + duration_s
    injectors = [faults.run(until, workloads.operation_began) for _ in range(rng.randint(1, 3))]
    operators = [workloads.operate(until) for _ in range(rng.randint(1, 2))]
    world.run(workloads.keep_ledger(until), *injectors, *operators)
    cluster.expect_recovery()


def run_briefly(world: World) -> None:
    """Run about one round of faults. No later restart then hides a daemon that is stuck."""
    run(world, duration_s=5)


def client_of(machines: Sequence[Machine]) -> Client:
    """Return the leader's client, or a manager's during the election after a CA rotation."""
    return max(machines, key=lambda it: (it.is_leader, it.is_manager)).client


def undo_operations(machines: Sequence[Machine]) -> bool:
    """Revert the settings that are problems by themselves."""
    client = client_of(machines)
    names = [it.text("Spec.Name") for it in client.get("/services").items()]
    if "db" not in names:
        client.post("/services/create", body=db_spec())
    if "extra-job" in names:  # a failed run is a problem until the next one
        client.delete("/services/extra-job")
    changes: dict[str, dict[str, object]] = {"/services/cron": job_spec()}
    changes |= {f"/nodes/{it}": {"Availability": "active"} for it in machines}
    for path, fields in changes.items():
        found = client.get(path)
        version = {"version": str(found.number("Version.Index"))}
        client.post(f"{path}/update", version, found.fields("Spec") | fields)
    return True


def is_final(problem: Problem) -> bool:
    """Return whether a full disk has failed a one-off job, which never runs again."""
    return problem.subject.startswith("service db-job") and "No space left" in problem.cause


def deviations(machines: Sequence[Machine]) -> Iterator[str]:
    """Yield the differences between the machines and the desired state."""
    for machine in machines:
        problems = (it for it in machine.problems() if not is_final(it))
        yield from (f"{machine} shows {it.kind}: {it.text}" for it in problems)
    client = client_of(machines)
    if client.get("/swarm").flag("RootRotationInProgress"):
        yield "the CA rotation has not finished"
    for machine in machines:
        node = client.get(f"/nodes/{machine}")
        if (node.text("Status.State"), node.text("Status.Addr")) != ("ready", machine.address):
            yield f"{machine} has the status {node.fields('Status')}"
        is_voter = node.text("ManagerStatus.Reachability") == "reachable"
        if {is_voter, machine.is_manager} != {node.text("Spec.Role") == "manager"}:
            yield f"{machine} has not become a {node.text('Spec.Role')}"
    running = [task for machine in machines for task in machine.runtime.running()]
    for name, port in (("web", WEB_PORT), ("db", DB_PORT)):
        spec = client.get(f"/services/{name}").at("Spec")
        replicas = spec.number("Mode.Replicated.Replicas")
        environments = [dict(it.environment) for it in running if it.name.startswith(f"{name}.")]
        found = [f"VERSION={it['VERSION']}" for it in environments]
        if found != (desired := replicas * spec.texts("TaskTemplate.ContainerSpec.Env")):
            yield f"{name} runs {found} instead of {desired}"
        yield from unserved_ports(machines, {port: replicas})


def unserved_ports(machines: Sequence[Machine], replicas: dict[int, int]) -> Iterator[str]:
    """Yield the published ports that do not balance over the given number of tasks."""
    for machine in machines:
        for port, count in replicas.items():
            answers = [machine.request(port) for _ in range(2 * count)]
            names = {it.name if it else "nobody" for it in answers}
            if len(names) != count or not all(answers):
                yield f"{machine}:{port} is answered by {sorted(names)}"


def copies_of_secret(world: World) -> Iterator[str]:
    """Yield the files and log records that have the secret in cleartext."""
    contents = {str(it): it.read_bytes() for it in world.root.rglob("*") if it.is_file()}
    contents |= {str(it): it.text.encode() for it in world.timeline.lines}
    forms = (SECRET, base64.b64encode(SECRET))
    yield from (name for name, content in contents.items() if any(it in content for it in forms))


def leftovers(machines: Sequence[Machine]) -> Iterator[str]:
    yield from (f"task {it.text('ID')} exists" for it in client_of(machines).get("/tasks").items())
    for machine in machines:
        plan = machine.driver.plan
        yield from (f"{machine} has the files of {it}" for it in machine.runtime.task_ids())
        yield from (f"{machine} has the sandbox {it.id}" for it in plan.sandboxes)
        yield from (f"{machine} has the network {it.name}" for it in plan.networks)
        yield from (f"{machine} has the port {it.port}" for it in plan.ports)
        yield from (f"{machine} shows {it.kind}: {it.text}" for it in machine.problems())
