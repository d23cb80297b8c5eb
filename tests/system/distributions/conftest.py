"""A cluster with a Debian 12 manager on amd64, and a worker of each other system."""

import shlex
import sys
from collections.abc import Generator
from contextlib import ExitStack
from dataclasses import replace

import pytest

from deploy.demo.registry.server import running_registry, write_registries_conf
from tests.support.daemon_logs import kept_on_failure
from tests.support.prerequisites import program, require
from tests.system.distributions import roots
from tests.system.distributions.workload import Worker, busybox_image, wait_until
from tests.system.machines.conftest import site
from tests.system.machines.hosts import GATEWAY, PACKAGES, Host, Site
from tests.system.vm import kernels
from tests.system.vm.cluster import SOCKET
from tests.system.vm.conftest import VIRTUAL_MACHINES
from tests.system.vm.machine import Machine

__all__ = ["site"]

_ARM64_ADDRESS = "198.19.0.100"
_PREREQUISITES = (
    VIRTUAL_MACHINES,
    replace(program("qemu-system-aarch64"), remedy="run `make setup-systems`"),
)


@pytest.fixture(scope="module")
def host_setup(site: Site, tmp_path_factory: pytest.TempPathFactory) -> Generator[str]:
    """Run a registry. Yield a script that gives a host this registry and a default route."""
    require(*_PREREQUISITES)
    image = busybox_image({"amd64": roots.debian13_server(), "arm64": roots.arm64_files()})
    conf = tmp_path_factory.mktemp("registry") / "registries.conf"
    with ExitStack() as stack:
        with site.joined():
            registry = stack.enter_context(running_registry(5000, {"web:1": image}, GATEWAY))
        write_registries_conf(conf, registry.address)
        yield (
            f"ip route add default via {GATEWAY}; mkdir -p /etc/containers;"
            f" echo {shlex.quote(conf.read_text())} >/etc/containers/registries.conf"
        )


@pytest.fixture(scope="module")
def manager(site: Site, host_setup: str) -> Generator[Host]:
    """Yield the manager of an encrypted cluster."""
    with site.host("debian12", roots.debian12_server()) as host:
        host.run(host_setup)
        _mount_storage(host, "/var/lib/hivewire")
        host.run(f"dpkg --install {PACKAGES}/*.deb; hivewire swarm init --encrypt")
        yield host


@pytest.fixture(scope="module")
def docker_host(site: Site, host_setup: str) -> Generator[Host]:
    """Yield a Debian 13 host whose Docker Engine has a container at port 9000."""
    with site.host("debian13", roots.debian13_server(), sys.base_prefix) as host:
        host.run(host_setup)
        _mount_storage(host, "/var/lib/hivewire", "/var/lib/docker")
        host.run(
            "systemctl start dbus.socket dbus docker;"
            " tar -C /usr -c bin/busybox | docker import - neighbor;"
            " docker run --detach --publish 9000:80 --hostname neighbor neighbor"
            " busybox httpd -f -h /etc"
        )
        yield host


@pytest.fixture(scope="module")
def debian13(manager: Host, docker_host: Host) -> Worker:
    """Return the Debian 13 host, after it has joined with a package that the manager assembled."""
    manager.provide_downloads()
    manager.run(f"hivewire machine add admin@{docker_host.name}")
    worker = Worker(docker_host.name, docker_host.address, 8013, docker_host.run)
    worker.deploy(manager)
    return worker


@pytest.fixture(scope="module")
def arm64_machine(
    site: Site, host_setup: str, tmp_path_factory: pytest.TempPathFactory
) -> Generator[Machine]:
    """Yield an emulated arm64 machine on the site's bridge, whose daemon is ready."""
    directory = tmp_path_factory.mktemp("arm64")
    root = roots.arm64_server(directory)
    machine = Machine(1, directory, "vm1", kernels.of_system(root), root)
    site.run("ip tuntap add vm1 mode tap; ip link set vm1 master site up")
    try:
        with site.joined():
            machine.power_on()
        machine.wait_until_booted()
        machine.run(f"ip addr flush eth0 && ip addr add {_ARM64_ADDRESS}/24 dev eth0")
        machine.run(host_setup)
        machine.start("exec hivewire daemon", log="/dev/console")
        (directory / "vm1.log").symlink_to("vm1/console")
        with kept_on_failure(directory):
            wait_until("the daemon listens", lambda: machine.try_run(f"test -S {SOCKET}")[0] == 0)
            yield machine
    finally:
        machine.power_off()


@pytest.fixture(scope="module")
def arm64(manager: Host, arm64_machine: Machine) -> Worker:
    """Return the arm64 machine, after it has joined the cluster."""
    token = manager.run("hivewire swarm join-token --quiet worker")
    arm64_machine.run(f"echo {token} | hivewire swarm join --token - {manager.address}")
    worker = Worker(arm64_machine.name, _ARM64_ADDRESS, 8064, arm64_machine.run)
    worker.deploy(manager)
    return worker


def _mount_storage(host: Host, *directories: str) -> None:
    """Let directories hold the layers of containers, which the host's own overlay cannot."""
    for directory in directories:
        host.run(f"mount --mkdir -t tmpfs -o mode=755 none {directory}")
