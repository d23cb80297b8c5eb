"""A cluster in the simulator, with the methods of both a local cluster and an applications lab."""

import asyncio
import io
import os
import shlex
import signal
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, redirect_stdout
from dataclasses import dataclass, replace
from pathlib import Path

import aiohttp
from click.testing import CliRunner, Result

from cluster.cli.root import main
from cluster.client.errors import CliError
from dataplane.plan import NodePlan
from deploy.demo.traffic import PORT
from tests.e2e.lab import wait_until
from tests.e2e.malicious_worker import impersonate_node
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.specs import service_spec
from tests.simulation.simulator.system.loop import Process
from tests.simulation.simulator.system.sockets import INTERFACE
from tests.simulation.simulator.world import World
from tests.support.clusters.base import Cluster, Host

_DOCKER_SPELLINGS = {
    "ca --rotate --quiet": "ca --rotate",
    "stack deploy": "stack deploy --detach",
    "system prune": "image prune",
}
_WITHOUT_REGISTRY = {
    "stack deploy": "--resolve-image=never",
    "service create": "--no-resolve-image",
    "service update": "--no-resolve-image",
}


class SimulatedNode(Host):
    """See `LocalHost` and the lab's `Node`. Unlike those of a `Machine`, the methods wait."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine.name, machine.config.api_socket)
        self.hostname = machine.config.hostname
        self.address = machine.address
        self.mac = machine.mac
        self.data_root = machine.config.data_root
        self._machine = machine
        self._world = machine.world

    def docker(self, arguments: str, *, stdin: str = "", status: int = 0) -> str:
        """Run hivewire's client instead, because only this process reaches the daemon."""
        for theirs, ours in _DOCKER_SPELLINGS.items():
            arguments = arguments.replace(theirs, ours)
        return self.hivewire(arguments, stdin=stdin, status=status)

    def hivewire(self, arguments: str, *, stdin: str = "", status: int = 0) -> str:
        result = self.invoke(arguments, stdin.encode())
        assert result.exit_code == status, result.output
        return (result.stdout + result.stderr).strip()

    def invoke(self, arguments: str, stdin: bytes = b"") -> Result:
        """Run the client with binary input and output, whatever its exit status."""
        for command, option in _WITHOUT_REGISTRY.items():
            arguments = arguments.replace(command, f"{command} {option}")
        self._world.note(f"{self.name}$ hivewire {arguments}")
        (path := self._world.root / "stdin").write_bytes(stdin)
        with path.open() as file:
            os.dup2(file.fileno(), 0)  # `stack deploy` opens /dev/stdin
        runner = CliRunner(env={"HOME": str(self._world.root), "HIVEWIRE_HOST": self.api.address})
        return runner.invoke(main, arguments, stdin, catch_exceptions=False)

    def follow(self, arguments: str, on_line: Callable[[str], object]) -> tuple[int, str]:
        class Output(io.StringIO):
            def write(self, text: str, /) -> int:
                count = super().write(text)
                on_line(text)
                return count

        self._world.note(f"{self.name}$ hivewire {arguments}")
        try:
            with redirect_stdout(Output()):
                main(["-H", self.api.address, *shlex.split(arguments)], standalone_mode=False)
        except CliError as error:
            return error.exit_code, error.message
        return 0, ""

    def path(self, inside: Path) -> Path:
        return inside

    def read_log(self) -> str:
        return "\n".join(it.text for it in self._world.timeline.lines if it.source == self.name)

    def task_ids(self) -> list[str]:
        return self._machine.runtime.task_ids()

    def listening_ports(self) -> set[int]:
        return {*self._machine.interface.tcp_ports, *self._machine.interface.udp_ports}

    def has_rules(self) -> bool:
        return self._machine.driver.plan != NodePlan()

    def has_sandboxes(self) -> bool:
        return bool(self._machine.driver.plan.sandboxes)

    def has_task_processes(self) -> bool:
        return bool(self._machine.runtime.running())

    def responding_task(self, port: int = PORT) -> str:
        if (task := self._machine.request(port)) is None:
            raise ConnectionError(f"no task answers at {self.name}:{port}")
        return task.task_id

    @contextmanager
    def assert_no_outage(self, port: int = PORT) -> Generator[None]:
        async def send_requests() -> None:
            while self._machine.request(port):
                await asyncio.sleep(0.02)
            raise AssertionError(f"a request to {self.name} has failed")

        wait_until("the service answers", lambda: self.responding_task(port))
        client = self._world.start(send_requests())
        yield
        client.cancel()

    def kill_daemon(self, *, with_tasks: bool = False) -> None:
        self._machine.kill_daemon()
        if with_tasks:
            self._machine.runtime.kill_all()

    def stop_daemon(self, signal_number: int = signal.SIGTERM) -> None:
        if signal_number == signal.SIGKILL:
            self._machine.kill_daemon()
        else:
            self._machine.terminate_daemon()
        wait_until("the daemon exits", lambda: self._machine.node is None)

    def start_daemon(self) -> None:
        self._machine.start_daemon()
        self.wait_for_api()

    def power_on(self) -> None:
        self._machine.interface.renumber(self.address)
        self._machine.mac = self.mac
        self._machine.power_on()
        self.wait_for_api()

    def power_off(self) -> None:
        self._machine.power_off()

    def shut_down(self) -> None:
        self.hivewire("node shutdown")
        self.stop_daemon()
        self.sync()
        self.power_off()

    def sync(self) -> None:
        self._machine.disk.sync_all()

    def reboot(self) -> None:
        self.shut_down()
        self.power_on()

    @contextmanager
    def daemon_hung(self) -> Generator[None]:
        self._machine.pause_daemon()
        yield
        self._machine.resume_daemon()

    @contextmanager
    def port_taken(self, port: int) -> Generator[None]:
        self._machine.driver.taken = {("tcp", port)}
        yield
        self._machine.driver.taken = set()

    @contextmanager
    def disk_filled(self, *, free_share: float) -> Generator[None]:
        disk = self._machine.disk
        before, disk.free_share = disk.free_share, free_share
        yield
        disk.free_share = before

    def change_hostname(self, hostname: str) -> None:
        self._machine.config = replace(self._machine.config, hostname=hostname)

    def disconnect(self) -> None:
        self._world.note(f"{self.name} is disconnected")
        self._machine.interface.is_isolated = True

    def reconnect(self) -> None:
        self._world.note(f"{self.name} is reconnected")
        self._machine.interface.is_isolated = False

    def change_address(self, address: str) -> None:
        self.address = address
        self._machine.change_address(address)

    def change_mac(self, mac: str) -> None:
        self.mac = self._machine.mac = mac

    @contextmanager
    def compromised(self, network: str) -> Generator[None]:
        self.kill_daemon()
        process = Process(self._world.loop, "evil")
        process.context.run(INTERFACE.set, self._machine.interface)
        task = process.context.run(self._world.start, impersonate_node(self.data_root, network))
        yield
        assert not task.done()
        process.kill()
        self.start_daemon()


@dataclass(frozen=True)
class SimulatedCluster(Cluster[SimulatedNode]):
    """See `LocalCluster` and `Lab`."""

    world: World

    @classmethod
    def form(cls, world: World, managers: int, workers: int, **init: object) -> SimulatedCluster:
        return cls(list(map(SimulatedNode, world.form_cluster(managers, workers, **init))), world)

    @property
    def directory(self) -> Path:
        """A place for the scenario's files."""
        return self.world.root

    def create_web(self, replicas: int) -> None:
        api = self["m1"].api
        api.call("POST", "/networks/create", {"Name": "shop", "Driver": "overlay"})
        spec = service_spec("web", replicas, port=PORT, network="shop")
        api.call("POST", "/services/create", spec)
        self["m1"].wait_running("web", replicas)

    def server_spec(self) -> Mapping[str, object]:
        return {"Image": "server"}

    def responses(self, address: str, port: int, count: int) -> list[str]:
        if (host := self.world.network.hosts.get(address)) is None:
            raise ConnectionError(f"no host has the address {address}")
        node = SimulatedNode(self.world.machines[host.name])
        return [node.responding_task(port) for _ in range(count)]

    def registry_down(self, _verdict: str = "reject") -> AbstractContextManager[None]:
        """Do nothing, because simulated tasks need no image."""
        return nullcontext()

    @contextmanager
    def broken_link(
        self, source: str, target: str, *, is_one_way: bool = False, port: int = 0
    ) -> Generator[None]:
        machines, links = self.world.machines, self.world.network.links
        if not port:
            with self.world.partition(
                [machines[source]], [machines[target]], is_one_way=is_one_way
            ):
                yield
            return
        self.world.note(f"port {port} is blocked between {source} and {target}")
        pairs = [(source, target)] if is_one_way else [(source, target), (target, source)]
        for pair in pairs:
            links[pair].blocked_ports |= {port}
        yield
        for pair in pairs:
            links[pair].blocked_ports -= {port}

    def shut_down_together(self) -> None:
        async def shut_down(machine: Machine) -> None:
            connector = aiohttp.UnixConnector(str(machine.config.api_socket))
            async with aiohttp.ClientSession(connector=connector, raise_for_status=True) as client:
                await client.post("http://node/hivewire/shutdown")
            machine.terminate_daemon()
            while machine.node is not None:
                await asyncio.sleep(0.1)
            machine.disk.sync_all()
            machine.power_off()

        self.world.run(*map(shut_down, self.world.machines.values()))

    @contextmanager
    def cloned(self, name: str) -> Generator[SimulatedNode]:
        original = self.world.machines[name]
        if original.is_on:
            original.disk.sync_all()  # the lab freezes the file system
        copy = self.world.clone(original, f"{name}-copy")
        copy.uuid = original.uuid  # the hosts of a lab have the same firmware
        yield SimulatedNode(copy)
        copy.power_off()
