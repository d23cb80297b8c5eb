"""A worker goes from Debian 12 to 13 by the steps of `docs/guides/upgrade.md`, with real apt.

The host is a container, so it restarts sshd instead of rebooting.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.e2e.lab import wait_until
from tests.system.applications.load import http_load
from tests.system.distributions import roots
from tests.system.machines.database import create_database, journal
from tests.system.machines.hosts import PACKAGES, Host, Site, nodes
from tests.system.vm.systems import MIRROR

pytestmark = pytest.mark.timeout(1800)
PORT = 8080
UPGRADE_S = 900.0


def test_worker_keeps_its_identity_data_and_traffic(site: Site) -> None:
    system = roots.upgradable_debian12_server()
    with site.host("stable", system) as manager, site.host("upgraded", system) as host:
        manager.run(f"dpkg --install {PACKAGES}/*.deb; hivewire swarm init --encrypt")
        manager.run(f"hivewire machine add --package {PACKAGES} admin@{host.name}")
        node_ids = manager.run("hivewire node ls --quiet")
        create_database(manager, host)
        manager.run(
            f"hivewire service create --name web --mode global --publish {PORT}:8000"
            " host python3 -m http.server 8000"
        )
        download_upgrade(host)
        site.provide_wheels(host, roots.PYTHON)

        with site.joined(), http_load(manager.address, PORT) as results:
            manager.run(f"hivewire node update --availability drain {host.name}")
            upgrade_distribution(host)
            assert host.run("command -v hivewire || true") == ""
            assert journal(host) == ["opened", "closed"]
            manager.run(f"hivewire machine upgrade admin@{host.name}", timeout_s=UPGRADE_S)
            manager.run(f"hivewire node update --availability active {host.name}")
            wait_until("the database is back", lambda: journal(host)[2:] == ["opened"])
            wait_until("web is back", lambda: "2/2" in manager.run("hivewire service ls"))
        assert results.failures == []
        assert host.run("dpkg-query --show hivewire").endswith(f"+py{roots.PYTHON}")
        assert manager.run("hivewire node ls --quiet") == node_ids
        assert nodes(manager)[host.name] == "Ready Active"
        host.run("hivewire doctor")


def download_upgrade(host: Host) -> None:
    """Run a host's apt in the real host's network, because the site has no route to a mirror."""
    host.run(f"echo deb {MIRROR} {roots.SUITE} main >/etc/apt/sources.list")
    host.run("cat >/etc/resolv.conf", stdin=Path("/etc/resolv.conf").read_text())
    apt = ["nsenter", f"--target={host.pid}", "--mount", "--pid", "apt-get", "-qq"]
    subprocess.run([*apt, "update"], check=True)
    subprocess.run([*apt, "--download-only", "full-upgrade"], check=True)


def upgrade_distribution(host: Host) -> None:
    apt = "DEBIAN_FRONTEND=noninteractive apt-get -qq -o Dpkg::Options::=--force-confold"
    host.run(f"{apt} --no-download full-upgrade", timeout_s=UPGRADE_S)
    host.run("systemctl restart lab")
    assert f"VERSION_CODENAME={roots.SUITE}" in host.run("cat /etc/os-release")
