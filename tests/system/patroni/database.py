"""Observes the tutorial's stack: its primary, and the rows that its writers have logged."""

import itertools
import json
import logging
import os
import re
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from cluster.model.errors import ClusterError
from tests.e2e.lab import wait_until
from tests.support.remedies import findings
from tests.system.applications.lab import Lab, Node

logger = logging.getLogger(__name__)
DEADLINE_S = 300.0
POLL_S = 3.0
_ROW_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


@dataclass
class Writer:
    """The logs of one node's writers, which are kept here because a power cut loses their end.

    Attributes:
        node: The writers' node.
        acknowledged: Unix time at which each row was logged, by its ID.
        errors: The other lines.
    """

    node: Node
    acknowledged: dict[str, float] = field(default_factory=dict)
    errors: set[str] = field(default_factory=set)

    def read(self) -> None:
        """Read the logs from the node's own daemon, which also works during a partition."""
        for container in self.node.docker("ps --all --quiet --filter name=pg_writer").split():
            for line in self.node.docker(f"logs --timestamps {container}").splitlines():
                timestamp, _, text = line.partition(" ")
                if _ROW_ID.fullmatch(text):
                    self.acknowledged[text] = datetime.fromisoformat(timestamp).timestamp()
                else:
                    self.errors.add(text)

    def has_written_since(self, start: float) -> bool:
        self.read()
        return max(self.acknowledged.values(), default=0.0) > start

    def longest_pause_s(self, start: float) -> float:
        """Return the longest time between two rows, of which the second came after `start`."""
        pairs = itertools.pairwise(sorted(self.acknowledged.values()))
        return max(later - earlier for earlier, later in pairs if later > start)


class Database:
    """The stack `pg` on a lab of three managers."""

    def __init__(self, lab: Lab, socket: Path) -> None:
        """`socket` becomes a link to the manager that the reader's client uses."""
        self.lab = lab
        self.writers = {node.name: Writer(node) for node in lab.nodes}
        self.manager = lab.nodes[0]
        self._socket = socket
        socket.symlink_to(self.manager.socket)

    def avoid(self, node: Node) -> None:
        """Use another manager than `node`, as a context with several managers would."""
        self.manager = next(it for it in self.lab.nodes if it is not node)
        self._socket.unlink()
        self._socket.symlink_to(self.manager.socket)

    def query(self, service: str, command: str) -> str:
        """Run a command in a service. Raises `ClusterError` if it fails, for `wait_until`."""
        try:
            return self.manager.hivewire(f"exec {service} -- {command}")
        except AssertionError as error:
            raise ClusterError(str(error)) from error

    def ready_hosts(self) -> list[str]:
        """Return the hosts of the replicas that `service ps` shows as ready."""
        rows = self.manager.hivewire("service ps --format '{{.Node}} {{.CurrentState}}' pg_db")
        return [row.split()[0] for row in rows.splitlines() if row.endswith("(ready)")]

    def primary(self, standbys: int = 2) -> Node:
        """Wait until `service ps` agrees with Patroni about the primary, and return its node."""

        def agreed() -> Node:
            output = self.query("pg_db", "patronictl list --format json")
            members = json.loads(output.splitlines()[0])  # warnings about a lost etcd may follow
            roles = sorted((it["Role"], it["State"]) for it in members)
            if roles != [("Leader", "running"), *[("Quorum Standby", "streaming")] * standbys]:
                raise ClusterError(f"Patroni has {members}")
            (leader,) = (it["Member"] for it in members if it["Role"] == "Leader")
            ready = self.ready_hosts()
            if len(ready) != 1 or not self.lab[ready[0]].containers(f"pg_db.{leader[-1]}"):
                raise ClusterError(f"the primary is {leader}, but {ready} are ready")
            return self.lab[ready[0]]

        return wait_until("the primary is ready", agreed, seconds=DEADLINE_S, interval_s=POLL_S)

    def wait_for_writes(self, *, without: Node | None = None) -> None:
        """Wait until the writer of each node has a new row."""
        now = datetime.now(UTC).timestamp()
        for name, writer in self.writers.items():
            if writer.node is not without:
                wait_until(
                    f"{name} writes",
                    partial(writer.has_written_since, now),
                    seconds=DEADLINE_S,
                    interval_s=POLL_S,
                )

    def assert_intact(self, *, without: Node | None = None) -> None:
        """Assert that all members return, that no problem is left, and that no row is lost."""

        def has_no_problem() -> bool:
            if found := findings(self.manager):
                raise ClusterError(f"doctor reports {found}")
            return True

        self.primary()
        wait_until("no problem is left", has_no_problem, seconds=DEADLINE_S, interval_s=POLL_S)
        for service in ("pg_db", "pg_etcd"):
            assert len({task.node for task in self.manager.wait_running(service, 3)}) == 3
        self.wait_for_writes(without=without)
        acknowledged = {row for writer in self.writers.values() for row in writer.acknowledged}
        select = "sql -c 'SELECT id FROM rows'"
        stored = wait_until("the rows are read", lambda: self.query("pg_writer", select))
        lost = acknowledged.difference(stored.split())
        assert not lost, f"{len(lost)} of {len(acknowledged)} acknowledged rows are lost"
        errors = {line for writer in self.writers.values() for line in writer.errors}
        assert not [line for line in errors if "read-only transaction" in line]

    @contextmanager
    def event(
        self, name: str, affected: Node | None = None, *, is_drained: bool = False
    ) -> Generator[None]:
        """Check the recovery from the block, and log the longest pause of the other writers.

        Args:
            name: The event's name in the log.
            affected: The node whose own writer is expected to pause or stop.
            is_drained: Whether that node still has no writer after the block.
        """
        if affected:
            self.avoid(affected)
        start = datetime.now(UTC).timestamp()
        yield
        self.assert_intact(without=affected if is_drained else None)
        others = [it for it in self.writers.values() if it.node is not affected]
        logger.info(
            "%s: %.1f s without writes; 0 of %d acknowledged rows lost; load average %.1f",
            name,
            max(it.longest_pause_s(start) for it in others),
            sum(len(it.acknowledged) for it in self.writers.values()),
            os.getloadavg()[0],
        )
