"""Keeps the first health check of a task from depending on its own result (pure).

A service's names lead only to healthy tasks. A check that uses one would never pass, and during an
update it would test the old task. A starting task therefore resolves such a name to itself.

Other names keep their answers while they lead anywhere. A new member that uses one to join its
peers might otherwise form a cluster of its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from cluster.endpoint_records.records import EndpointRecord
from dataplane.addressing import Address
from dataplane.plan import Network, Sandbox


def with_own_names(
    sandbox: Sandbox,
    hosts: frozenset[str] | None,
    records: Mapping[str, Sequence[EndpointRecord]],
    networks: Iterable[Network],
) -> Sandbox:
    """Return a sandbox with its `own_names`.

    Args:
        sandbox: The task's sandbox.
        hosts: The hostnames that its check may use (`health.hosts_of`), or None if the task is
            not waiting for a check.
        records: The records of this node's tasks, by network ID.
        networks: The planned networks.
    """
    if hosts is None:
        return sandbox
    found: set[tuple[str, Address]] = set()
    for network in networks:
        for record in records.get(network.id, ()):
            if record.task != sandbox.id or record.address is None:
                continue
            # A script may use any of the names.
            is_unserved = any(it.vip == record.vip for it in network.services if not it.backends)
            for name in map(str.lower, (record.service_name, *record.aliases)):
                if is_unserved or any(f"{host}.".startswith(f"{name}.") for host in hosts):
                    found.add((name, record.address))
    return replace(sandbox, own_names=frozenset(found))
