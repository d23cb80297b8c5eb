"""The package's units stop tasks at shutdown, and at no other time."""

import pytest

from tests.e2e.lab import wait_until
from tests.system.machines.hosts import PACKAGES, Site

pytestmark = pytest.mark.thorough
INSTALL = f"apt-get install -qq --reinstall --no-install-recommends {PACKAGES}/*.deb"
UNIT_STATE = "systemctl show --property ActiveState --value hivewire-shutdown"
SIGNALS = "/var/lib/hivewire/docker/volumes/data/_data/signals"
RECORDER = ': >/srv/signals; trap "echo SIGINT >>/srv/signals" INT; while :; do sleep 0.2; done'


@pytest.mark.promise("daemon-restart")
def test_units_stop_tasks_only_at_shutdown(site: Site) -> None:
    with site.server("single") as host:
        host.run(f"{INSTALL}; hivewire swarm init --no-encrypt --advertise-addr {host.address}")
        host.run(
            "hivewire service create --name db --stop-signal SIGINT --stop-grace-period 1m"
            f" --mount src=data,dst=/srv host sh -c '{RECORDER}'"
        )
        task = host.run("hivewire service ps -q db")
        for command in (
            "systemctl restart hivewire-shutdown hivewire",
            f"systemctl stop hivewire-shutdown; {INSTALL}",  # as in an upgrade that adds the unit
        ):
            host.run(command)
            wait_until("the unit starts", lambda: host.run(UNIT_STATE) == "active")
            assert host.run(f"cat {SIGNALS}; hivewire service ps -q db") == task
        host.run("systemctl poweroff")
        assert wait_until("the signal arrives", lambda: host.run(f"cat {SIGNALS}")) == "SIGINT"
        host.run("systemctl is-active hivewire")
