"""A cluster in the simulator, with the methods of both a local cluster and an applications lab."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from click.testing import CliRunner

from cluster.cli.main import main
from dataplane.plan import NodePlan
from deploy.demo.traffic import PORT
from tests.clusters.base import Cluster, Host
from tests.e2e.lab import wait_until
from tests.e2e.malicious_worker import impersonate_node
from tests.simulator.machine import Machine
from tests.simulator.specs import service_spec
from tests.simulator.system.loop import Process
from tests.simulator.system.sockets import INTERFACE
from tests.simulator.world import World

_DOCKER_SPELLINGS = {
    "--autolock=true": "--autolock",
    "--autolock=false": "--no-autolock",
    "ca --rotate --quiet": "ca --rotate",
    "stack deploy": "stack deploy --detach",
    "system prune": "image prune",
}
_WITHOUT_REGISTRY = {
    "stack deploy": "--resolve-image=never",
    "service create": "--no-resolve-image",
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
        for command, option in _WITHOUT_REGISTRY.items():
            arguments = arguments.replace(command, f"{command} {option}")
        self._world.note(f"{self.name}$ hivewire {arguments}")
        (path := self._world.root / "stdin").write_text(stdin)
        with path.open() as file:
            os.dup2(file.fileno(), 0)  # `stack deploy` opens /dev/stdin
        runner = CliRunner(env={"HOME": str(self._world.root), "HIVEWIRE_HOST": self.api.address})
        result = runner.invoke(main, arguments, stdin, catch_exceptions=False)
        assert result.exit_code == status, result.output
        return (result.stdout + result.stderr).strip()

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
    def assert_no_outage(self) -> Generator[None]:
        async def send_requests() -> None:
            while self._machine.request(PORT):
                await asyncio.sleep(0.02)
            raise AssertionError(f"a request to {self.name} has failed")

        wait_until("the service answers", self.responding_task)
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
        self._machine.disk.sync_all()
        self.power_off()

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

    @contextmanager
    def cloned(self, name: str) -> Generator[SimulatedNode]:
        original = self.world.machines[name]
        if original.is_on:
            original.disk.sync_all()  # the lab freezes the file system
        copy = self.world.clone(original, f"{name}-copy")
        copy.uuid = original.uuid  # the hosts of a lab have the same firmware
        yield SimulatedNode(copy)
        copy.power_off()
