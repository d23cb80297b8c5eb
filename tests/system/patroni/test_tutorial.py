"""The commands of docs/tutorial-postgres.md work as written, and lose no acknowledged row."""

import os
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.e2e.lab import wait_until
from tests.support.prerequisites import program, require
from tests.support.recovery import assert_recovered
from tests.support.remedies import findings, remedied, wait_for_remedy
from tests.support.walkthrough import CHECKOUT, Walkthrough, walkthrough
from tests.system.applications.archives import export_stack, restore_stack
from tests.system.applications.lab import Node, require_lab, running_lab
from tests.system.patroni.database import POLL_S, Database
from tests.system.patroni.images import DEBIAN_13

pytestmark = pytest.mark.timeout(2400)


@pytest.fixture
def database(tmp_path: Path) -> Generator[Database]:
    require_lab()
    require(*map(program, ("buildah", "mmdebstrap", "openssl")))
    base_image = DEBIAN_13.build()
    with running_lab(managers=3, workers=0) as lab:
        lab.registry.images["library/debian:13-slim"] = base_image
        yield Database(lab, tmp_path / "manager.sock")


@pytest.fixture
def reader(database: Database, tmp_path: Path) -> Generator[Walkthrough]:
    (tmp_path / "storage.conf").write_text(
        f'[storage]\ndriver = "overlay"\ngraphroot = "{tmp_path}/images"\n'
        f'runroot = "{tmp_path}/run"\n[storage.options.overlay]\nskip_mount_home = "true"\n'
    )
    env = {
        "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}",
        "HOME": str(tmp_path),
        "DOCKER_HOST": f"unix://{tmp_path}/manager.sock",
        "BUILDAH_ISOLATION": "chroot",
        "CONTAINERS_STORAGE_CONF": str(tmp_path / "storage.conf"),
        "CONTAINERS_REGISTRIES_CONF": str(database.manager.log.with_name("registries.conf")),
    }
    with walkthrough(CHECKOUT / "docs/tutorial-postgres.md", CHECKOUT, env) as session:
        yield session


def test_tutorial_loses_no_acknowledged_row(database: Database, reader: Walkthrough) -> None:
    _deploy(database, reader)
    _switch_over(database, reader)
    _update(database, reader)
    _maintain(database, reader)
    _switch_over_without_daemon(database)
    _stop_etcd(database)
    lost = _lose_primary(database, reader)
    reader.run("comm")
    _replace(database, reader, lost)
    assert_recovered(database.lab)
    reader.run("stack rm")


def test_export_causes_no_failover_and_its_restore_serves_the_rows(
    database: Database, reader: Walkthrough, tmp_path: Path
) -> None:
    _deploy(database, reader)
    reader.remaining.clear()
    manager, writers, archive = database.manager, database.writers.values(), tmp_path / "pg.tar"

    def observed() -> tuple[object, ...]:
        select = "sql -c 'SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)'"
        timeline = database.query("pg_writer", select)
        tasks = manager.hivewire("stack ps --quiet pg")
        return database.primary(), timeline, tasks, [it.errors.copy() for it in writers]

    before = observed()
    exported = [it.acknowledged.copy() for it in writers]
    with database.event("Export"):
        export_stack(manager, "pg", archive)
    assert observed() == before

    database.query("pg_writer", "sql -c 'TRUNCATE rows'")
    restore_stack(manager, "pg", archive)
    database.primary()
    database.wait_for_writes()
    stored = database.query("pg_writer", "sql -c 'SELECT id FROM rows'").split()
    assert set().union(*exported) <= set(stored)


def _deploy(database: Database, reader: Walkthrough) -> None:
    reader.run("cp -r")
    reader.run("stack deploy")
    database.assert_intact()
    # A client can reach neither etcd nor the requests of Patroni that change something.
    database.manager.hivewire("exec pg_writer -- getent hosts etcd-1", status=2)
    assert database.query("pg_writer", "curl -s -X POST db:8008/reload") == "Access is denied"


def _switch_over(database: Database, reader: Walkthrough) -> None:
    former = database.primary()
    with database.event("Switchover"):
        reader.run("switchover")
    assert database.primary() is not former


def _update(database: Database, reader: Walkthrough) -> None:
    former = database.primary()
    etcd_tasks = database.manager.tasks("pg_etcd")
    with database.event("Rolling update"):
        reader.run("stack deploy")
    assert database.manager.wait_running("pg_db", 3)[-1].node == former.name
    assert database.manager.tasks("pg_etcd") == etcd_tasks


def _maintain(database: Database, reader: Walkthrough) -> None:
    host = database.primary()
    with database.event("Drain of the primary's host", host, is_drained=True):
        reader.run("drain")
        wait_until("the writer has stopped", lambda: not host.containers("pg_writer"))
    assert database.primary() is host
    with database.event("Reboot of the primary's host", host):
        host.reboot()
        database.primary()
        reader.run("active")


def _switch_over_without_daemon(database: Database) -> None:
    """Check that clients reject the standby to which a frozen result leads them."""
    host = database.primary()
    writer = database.writers[host.name]
    with database.event("Switchover while the primary's daemon is stopped", host):
        writer.errors.clear()
        host.stop_daemon()
        wait_until("its result is not current", lambda: not database.ready_hosts())
        # This also shows that the members reach each other's API after their tasks were replaced.
        output = database.query("pg_db", "patronictl switchover --force")
        assert "Successfully" in output, output
        assert database.primary() is not host
        database.wait_for_writes(without=host)
        host.start_daemon()
    assert any("session is read-only" in line for line in writer.errors)


def _stop_etcd(database: Database) -> None:
    """Check that an outage is reported when the primary steps down, although all replicas run."""
    manager = database.manager
    with database.event("Outage of etcd"):
        manager.hivewire("service scale pg_etcd=0")
        with remedied(manager, "no-ready-replica", "pg_db"):
            assert not database.ready_hosts()
            manager.hivewire("service scale pg_etcd=3")


def _lose_primary(database: Database, reader: Walkthrough) -> Node:
    """Partition the primary's host, cut the power of the next one's, and return the latter."""
    host = database.primary()
    with database.event("Partition of the primary's host", host):
        host.disconnect()
        _assert_failover(database, host)
        host.reconnect()

    host = database.primary()
    reader.run("primary_host")
    with database.event("Power cut of the primary's host", host):
        _cut_power(database, host)
        _assert_failover(database, host)
        wait_until("the loss is reported", reader.poll("doctor"), interval_s=POLL_S)
        host.power_on()
    return host


def _cut_power(database: Database, host: Node) -> None:
    # No commit can be acknowledged without a standby, so the log is then complete.
    host.disconnect()
    database.writers[host.name].read()
    host.power_off()


def _assert_failover(database: Database, lost: Node) -> None:
    wait_for_remedy(database.manager, "node-down", lost.name)
    assert lost.name not in database.ready_hosts()
    database.wait_for_writes(without=lost)
    assert database.primary(standbys=1) is not lost
    problems = dict(findings(database.manager))
    assert "replica-lost" in problems
    assert "no-ready-replica" not in problems


def _replace(database: Database, reader: Walkthrough, host: Node) -> None:
    assert database.primary() is not host
    with database.event("Loss and replacement of a standby's host", host):
        _cut_power(database, host)
        wait_for_remedy(database.manager, "node-down", host.name)
        reader.run("node rm")
        host.erase_disk()
        host.power_on()
        host.join(database.manager, database.manager.docker("swarm join-token --quiet manager"))
