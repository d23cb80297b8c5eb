"""`stack export`, `volume move` and the four cases of `stack restore`, each with one fault.

An `Operation` can be attempted again and again in one cluster. It checks the command's outcome, and
`StackData` checks the invariants that hold throughout.

A step is a helper's answer, a freeze or thaw, a task's start or stop, or a commit that changes the
operation's record. At each, the client is killed, or the coordinating manager, the leader or a node
with data loses power, is cut off, is killed or is stopped. A run fails unless:

- No task stays frozen for longer than the limit.
- A complete export shows one moment of both nodes, with every write from before it began.
- A restore changes all volumes or none, and none if it says so. The replaced data still exists.
- No task starts on mixed, empty or outdated data, and no volume has two writers.
- A service with 0 replicas and a completed job do not start.
- A failed command succeeds when it is repeated, and a restore leaves no staging directory.
"""

import itertools
import json
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack

from click.testing import Result

from cluster.model.restore import RestorePhase
from cluster.state.snapshot import Snapshot
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.random_faults.observations import latest_state
from tests.simulation.simulator.stack_data import WRITE_PERIOD_S, WRITERS, StackData, read_archive
from tests.simulation.simulator.step_faults import Fault, Injection, Kind, Victim
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedNode

_SERVER = {"image": "host", "command": "sleep infinity"}
_SERVICES = {
    **{
        name: _SERVER
        | {
            "volumes": [f"{name}:/data"],
            "deploy": {"placement": {"constraints": [f"node.labels.{name}==true"]}},
        }
        for name in WRITERS
    },
    "web": _SERVER | {"depends_on": list(WRITERS)},
    "idle": _SERVER | {"deploy": {"replicas": 0}},
    "migrate": {"image": "host", "command": "true", "deploy": {"mode": "replicated-job"}},
}
CLIENT_RESTARTS = Fault(Victim.CLIENT, Kind.RESTARTS)
_COMMON_FAULTS = (
    Fault(Victim.CLIENT, Kind.DIES),
    Fault(Victim.COORDINATOR, Kind.RESTARTS),
    Fault(Victim.LEADER, Kind.DIES),
    Fault(Victim.NODE, Kind.IS_PARTITIONED),
    CLIENT_RESTARTS,
    Fault(Victim.COORDINATOR, Kind.IS_PARTITIONED),
    Fault(Victim.LEADER, Kind.RESTARTS),
    Fault(Victim.NODE, Kind.DIES),
    Fault(Victim.COORDINATOR, Kind.DIES),
    Fault(Victim.LEADER, Kind.IS_PARTITIONED),
    Fault(Victim.NODE, Kind.RESTARTS),
)
"""The victims take turns, so that a few rounds of the sweep try each of them at each step."""


class Operation(ABC):
    """Three managers, and a stack whose `db` and `files` have their data on one worker each."""

    faults: tuple[Fault, ...]
    fsync_victim: Victim | None = None
    """The node whose crashes within a step can damage data."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._watchers = ExitStack()

    def attempt(self, fault: Fault, step: int | str) -> bool:
        """Run and check the command, and return whether it had the step. See `Injection`."""
        injection = Injection(self.world, fault, step)
        self._attempt(injection)
        assert injection.has_happened or isinstance(step, int), f"no step has the text {step!r}"
        return injection.has_happened

    @abstractmethod
    def _attempt(self, injection: Injection) -> None: ...

    def _form_cluster(self) -> None:
        *self._managers, self._db_host, self._files_host = self.world.form_cluster(3, 2)
        self._node = SimulatedNode(self._managers[0])
        self._node.hivewire("node update --label-add db=true w1")
        self._node.hivewire("node update --label-add files=true w2")

    def _watch(self, name: str, *, starts_empty: bool = True) -> StackData:
        data = StackData(self.world, name, starts_empty=starts_empty)
        self._watchers.enter_context(data.watched())
        return data

    def _deploy(self, data: StackData) -> StackData:
        path = self.world.root / "compose.yaml"
        path.write_text(json.dumps({"services": _SERVICES, "volumes": dict.fromkeys(WRITERS)}))
        self._node.hivewire(f"stack deploy --detach=false -c {path} {data.name}")
        data.stopped = {"idle", "migrate"}
        self._wait_until_running(data)
        return data

    def _export(self, data: StackData) -> bytes:
        """Export without a fault, and let the data change afterward."""
        acknowledged = data.last_write
        result = self._node.invoke(f"stack export {data.name}")
        assert result.exit_code == 0, result.stderr
        data.check_export(read_archive(result.stdout_bytes), acknowledged)
        time.sleep(WRITE_PERIOD_S)
        return result.stdout_bytes

    def _run(self, injection: Injection, arguments: str, stdin: bytes = b"") -> Result | None:
        """Run a command on a follower, and wait until all nodes are back after its fault."""
        (leader,) = (it for it in self._managers if it.is_leader)
        machines = {
            Victim.COORDINATOR: next(it for it in self._managers if it is not leader),
            Victim.LEADER: leader,
            Victim.NODE: self._db_host,
            Victim.TARGET: self._files_host,
        }
        result = injection.run(machines, arguments, stdin)
        if injection.has_happened and injection.fault.kind is Kind.IS_LOST:
            self._replace_db_host()
        elif injection.fault != CLIENT_RESTARTS:
            self._wait_for_nodes()
        return result

    def _replace_db_host(self) -> None:
        self._db_host.power_off()
        self._node.hivewire(f"node rm --force {self._db_host}")
        self._db_host = self.world.add_machine(f"w{len(self.world.machines)}")
        self.world.join(self._db_host, self._managers[0], "Worker")
        self._node.hivewire(f"node update --label-add db=true {self._db_host}")
        self._wait_for_nodes()

    def _wait_for_nodes(self) -> None:
        def reaches_all(manager: Machine) -> bool:
            get = manager.client.get
            nodes = get("/nodes").items()
            workers = (it.text("ID") for it in nodes if it.text("Spec.Role") == "worker")
            is_ready = all(it.text("Status.State") == "ready" for it in nodes)
            return is_ready and all(get(f"/hivewire/nodes/{it}/version").fields() for it in workers)

        self.world.wait_until("all nodes are ready", lambda: all(map(reaches_all, self._managers)))

    def _wait_until_running(self, data: StackData) -> None:
        self.world.wait_until(f"{data.name} runs", lambda: data.is_writing() and data.hosts("web"))

    def _state(self) -> Snapshot:
        return latest_state(self._managers)


class Export(Operation):
    faults = (
        *_COMMON_FAULTS,
        Fault(Victim.NODE, Kind.HANGS),
        Fault(Victim.COORDINATOR, Kind.HANGS),
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._form_cluster()
        self._data = self._deploy(self._watch("shop"))

    def _attempt(self, injection: Injection) -> None:
        acknowledged = self._data.last_write
        if result := self._run(injection, "stack export shop"):
            try:
                exported = read_archive(result.stdout_bytes)
            except ValueError:
                assert result.exit_code, "a successful export is incomplete"
            else:
                self._data.check_export(exported, acknowledged)
        if injection.fault != CLIENT_RESTARTS:
            self._wait_until_running(self._data)
        self._export(self._data)


class Move(Operation):
    """Moves the volume of `db` to the other worker. The workers then swap their roles."""

    faults = (
        *_COMMON_FAULTS,
        *(Fault(Victim.TARGET, it) for it in (Kind.DIES, Kind.RESTARTS, Kind.IS_PARTITIONED)),
    )
    fsync_victim = Victim.TARGET

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._form_cluster()
        self._data = self._deploy(self._watch("shop"))
        self._node.hivewire("node update --label-add db=true w2")

    def _attempt(self, injection: Injection) -> None:
        source, target = self._db_host, self._files_host
        command = f"volume move shop_db {target}"
        result = self._run(injection, command)
        self.world.wait_until("the move ends", lambda: not self._state().moves)
        self._wait_until_running(self._data)
        is_moved = self._data.hosts("db") == [target]
        if result is not None:
            assert is_moved or result.exit_code, "a successful move has had no effect"
            assert not (is_moved and "remains on" in result.stderr), "a failed move has had one"
        if not is_moved:
            self._remove_copy(target)  # a move never overwrites one
            self._node.hivewire(command)
            assert self._data.hosts("db") == [target]
        self._remove_copy(source)
        self._db_host, self._files_host = target, source

    def _remove_copy(self, machine: Machine) -> None:
        self.world.wait_until(
            f"the stale copy on {machine} is removed",
            lambda: not self._node.invoke(f"volume rm -f --node {machine} shop_db").exit_code,
        )


class RestoreRunning(Operation):
    faults = (*_COMMON_FAULTS, Fault(Victim.NODE, Kind.IS_LOST))
    fsync_victim = Victim.NODE

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._set_up()

    def _set_up(self) -> None:
        self._form_cluster()
        self._data = self._deploy(self._watch("shop"))
        self._archive = self._export(self._data)

    def run_once(self) -> Result:
        """Run the command without an injected fault."""
        return self._node.invoke(self._permit_restore(), self._archive)

    def _permit_restore(self) -> str:
        """Let the tasks start on the archive's data, and return the command."""
        self._data.permitted = read_archive(self._archive)
        return f"stack restore --force {self._data.name}"

    def _attempt(self, injection: Injection) -> None:
        data, restores = self._data, self._data.restores
        result = self._run(injection, self._permit_restore(), self._archive)
        is_lost = injection.fault.kind is Kind.IS_LOST
        if injection.fault != CLIENT_RESTARTS and not is_lost:
            self.world.wait_until("the restore ends without its client", self._is_settled)
            is_changed = data.check_all_or_none() or data.restores > restores
            is_denied = result is not None and "Nothing was changed" in result.stderr
            assert not (is_changed and is_denied), "the restore has denied its effect"
        if result is None or result.exit_code or is_lost:
            restores = data.restores
            repeated = self.run_once()
            assert repeated.exit_code == 0, f"the repeated restore has failed: {repeated.stderr}"
        self._start()
        assert data.restores > restores, "a successful restore has had no effect"
        self.world.wait_until("the staging directories are deleted", self._is_clean)
        data.check_nothing_deleted()

    def _start(self) -> None:
        self._wait_until_running(self._data)

    def _is_settled(self) -> bool:
        restores = self._state().restores.values()
        return all(it.is_over or it.phase is RestorePhase.STAGING for it in restores)

    def _is_clean(self) -> bool:
        roots = (it.config.data_root for it in self.world.machines.values() if it.is_on)
        return not any(any(it.glob("docker/volumes/.restore-*")) for it in roots)


class RestoreAfterNodeLoss(RestoreRunning):
    def _attempt(self, injection: Injection) -> None:
        self._replace_db_host()
        super()._attempt(injection)


class RestoreAsStaging(RestoreRunning):
    """The original stack goes on, and its `StackData` permits no restore."""

    fsync_victim = None

    def _set_up(self) -> None:
        super()._set_up()
        self._data = self._deploy(self._watch("staging"))


class RestoreInNewCluster(RestoreRunning):
    """Deploys the stack after each restore, and then removes it with its volumes."""

    def _set_up(self) -> None:
        old = self.world.add_machine("old")
        self._node = SimulatedNode(old)
        self._node.hivewire("swarm init")
        self._node.hivewire("node update --label-add db=true --label-add files=true old")
        with self._watchers:
            self._archive = self._export(self._deploy(self._watch("shop")))
        old.power_off()
        self._form_cluster()

    def _attempt(self, injection: Injection) -> None:
        with self._watchers:
            self._data = self._watch("shop", starts_empty=False)
            super()._attempt(injection)
        self._node.hivewire("stack rm --volumes --force shop")

    def _start(self) -> None:
        self._deploy(self._data)


OPERATIONS = (
    Export,
    Move,
    RestoreRunning,
    RestoreAfterNodeLoss,
    RestoreInNewCluster,
    RestoreAsStaging,
)
STEPS_MIN = 5


def _rounds() -> Iterator[tuple[type[Operation], tuple[Fault, ...]]]:
    """Yield each operation with every rotation of its faults, and then with its fsync fault."""
    for shift in range(max(len(it.faults) for it in OPERATIONS)):
        for kind in OPERATIONS:
            if shift < len(kind.faults):
                yield kind, kind.faults[shift:] + kind.faults[:shift]
    for kind in OPERATIONS:
        if kind.fsync_victim:
            yield kind, (Fault(kind.fsync_victim, Kind.DIES_IN_FSYNC),)


ROUNDS = list(_rounds())


def sweep(world: World) -> None:
    """Inject a fault at every step of one operation. `len(ROUNDS)` seeds try all combinations."""
    kind, faults = ROUNDS[world.seed % len(ROUNDS)]
    world.note(f"{kind.__name__}, beginning with: {faults[0]}")
    operation = kind(world)
    for step, fault in enumerate(itertools.cycle(faults), start=1):
        if not operation.attempt(fault, step):
            assert step > STEPS_MIN, "the steps are not observed"
            return
