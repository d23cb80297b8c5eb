"""Decides which names of its service a task resolves to its own address, not to the VIP (pure).

1. The only replica of a service does so for all of them, as under Compose. A server can then bind
   to its service's name. A name that it shares with another service of its stack is excluded,
   or without a stack, with any other service.
2. Any task does so for the names in its health check, until the check first passes. The check would
   otherwise test an older task, and a broken update would succeed.

Other names keep their answers. A new member that uses one to join its peers might otherwise form a
cluster of its own.

Source: `docs/design/volumes.md`.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from ipaddress import IPv4Address

from cluster.endpoint_records.records import EndpointRecord
from cluster.model.assignment import Assignment, DirectoryEntry
from cluster.model.ids import NetworkId, ServiceId, TaskId
from cluster.model.task import Task
from cluster.state.name_owners import names_of
from dataplane.addressing import Address
from dataplane.memo import Memo, subset
from dataplane.plan import Network, Sandbox

type _Holders = Mapping[str, dict[ServiceId, str]]
"""The services that have each name in one network, with their stacks, by the name in lowercase."""


def with_names_of_only_replicas(
    memo: Memo, sandboxes: Iterable[Sandbox], assignment: Assignment
) -> tuple[Sandbox, ...]:
    """Return the sandboxes, with the `own_names` of those whose service has one replica."""
    holders = memo.each("", _holders, assignment.directory)
    named: list[Sandbox] = []
    for sandbox in sandboxes:
        task = assignment.tasks[TaskId(sandbox.id)]
        service = assignment.services.get(task.service)
        if service is None or not service.has_one_replica:
            named.append(sandbox)
            continue
        visible = subset(holders, [attachment.network for attachment in task.attachments])
        named.append(memo.call(task.id, _with_service_names, sandbox, task, visible))
    return tuple(named)


def _holders(directory: Mapping[ServiceId, DirectoryEntry]) -> _Holders:
    holders = defaultdict[str, dict[ServiceId, str]](dict)
    for service, entry in directory.items():
        for name in names_of(entry):
            holders[name][service] = entry.stack
    return dict(holders)


def _with_service_names(
    sandbox: Sandbox, task: Task, holders: Mapping[NetworkId, _Holders]
) -> Sandbox:
    found: set[tuple[str, Address]] = set()
    for attachment in task.attachments:
        for name in map(str.lower, (task.service_name, *attachment.aliases)):
            # Members find each other by a common alias.
            stacks = {k: v for table in holders.values() for k, v in table.get(name, {}).items()}
            own = stacks.get(task.service)  # like the others, empty if the manager is older
            services = {service for service, stack in stacks.items() if not own or stack == own}
            if services <= {task.service}:
                found.add((name, IPv4Address(attachment.address)))
    return replace(sandbox, own_names=frozenset(found))


def with_checked_names(
    sandbox: Sandbox,
    hosts: frozenset[str] | None,
    records: Mapping[str, Sequence[EndpointRecord]],
    networks: Iterable[Network],
) -> Sandbox:
    """Return a sandbox whose `own_names` include those that its first health check needs.

    Args:
        sandbox: The task's sandbox.
        hosts: The hostnames that its check may use (`health.hosts_of`), or None if the task is
            not waiting for a check.
        records: The records of this node's tasks, by network ID.
        networks: The planned networks.
    """
    if hosts is None:
        return sandbox
    found = set(sandbox.own_names)
    for network in networks:
        for record in records.get(network.id, ()):
            if record.task != sandbox.id or record.address is None:
                continue
            # These would lead to this task anyway, but a server cannot bind to the VIP.
            unshared = _names_of_only_backend(network, record, sandbox.stack)
            for name in map(str.lower, (record.service_name, *record.aliases)):
                if name in unshared or any(f"{host}.".startswith(f"{name}.") for host in hosts):
                    found.add((name, record.address))
    return replace(sandbox, own_names=frozenset(found))


def _names_of_only_backend(network: Network, record: EndpointRecord, stack: str) -> set[str]:
    """Return the names that lead, through its service's VIP, to no task but that of `record`."""
    if not any(it.backends == (record.address,) for it in network.services):
        return set()
    seen = ((it.of_stack(stack) or it) if stack else it for it in network.names)
    return {it.name for it in seen if it.addresses == (record.vip,)}
