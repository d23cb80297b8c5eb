"""A copy of a database host never runs as that node."""

from dataclasses import replace

import pytest

from tests.e2e.lab import wait_until
from tests.simulation.scenarios.clones import errors, sessions_started, wait_until_refused
from tests.support.prerequisites import program, requires
from tests.support.recovery import assert_recovered
from tests.system.applications.database import SERVICE, running_database
from tests.system.applications.images import POSTGRES
from tests.system.applications.lab import running_lab


@pytest.mark.promise("clones")
@requires(program("psql"))
def test_clone_of_a_database_host_starts_nothing_and_loses_no_row() -> None:
    with running_lab(POSTGRES, workers=1) as lab, running_database(lab) as database:
        manager, original = lab.nodes
        tasks, sessions = manager.tasks(SERVICE), sessions_started(original)
        with lab.cloned("w1") as copy:
            database.lab = replace(lab, nodes=[*lab.nodes, copy])
            copy.power_on()
            wait_until_refused(copy, original, manager)
            assert not [it for it in errors(manager) if "firewall" in it]
            assert "still runs at" in copy.hivewire("node accept-host", status=1)
            database.assert_invariants()
            assert (manager.tasks(SERVICE), sessions_started(original)) == (tasks, sessions)

            original.reboot()
            manager.wait_running(SERVICE, 1)
            database.assert_invariants()
            tasks, sessions = manager.tasks(SERVICE), sessions_started(original)

            copy.docker("swarm leave --force")
            wait_until("the clone is forgotten", lambda: not errors(manager), seconds=60)
            database.assert_invariants()
            assert (manager.tasks(SERVICE), sessions_started(original)) == (tasks, sessions)
        assert all(it.startswith("w1:") for it in database.servers)
        assert_recovered(lab)
