"""Writes the nftables tables of the node and its sandboxes.

Incremental updates and new tables are written in transactions of bounded size. If an update is
rejected (for example, because another program flushed the table), or an existing table's contents
are unknown, the table is replaced in a single transaction, so that it is never without rules.
Sandboxes on the same networks share the rendered text, and are written concurrently.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from dataplane.diff import SetRules, SetServices
from dataplane.kernel.names import TABLE, sandbox_path
from dataplane.kernel.netlink import dumps
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.netns import run_in_each
from dataplane.kernel.rules import ingress_rules, vip_rules
from dataplane.kernel.rules.family import IPV4, IPV6
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.kernel.rules.nft import delete_table
from dataplane.kernel.rules.nftables import Nft, NftError, release_memory
from dataplane.plan import VirtualService
from dataplane.state import IngressRules

_LARGE_TARGETS = 64
"""Number of targets from which a table counts as large, and uses fewer threads to save memory."""
_THREADS_MAX = 8
_THREADS_MAX_LARGE = 2


@dataclass(frozen=True, slots=True)
class _TableUpdate:
    difference: tuple[str, ...]
    """Transactions that update the table incrementally. Empty if the table is missing or unknown.
    """
    build: tuple[str, ...]
    """Transactions that create the table if it does not exist."""
    replace: Callable[[], str]
    """A function that returns a single transaction to replace the table, whatever its contents."""
    is_large: bool
    has_ipv6: bool


class RuleWriter:
    """Writes nftables tables, and caches their rendered contents for incremental updates."""

    def __init__(self, directory: Path, nft: Nft, kernel: KernelFeatures) -> None:
        self._directory = directory
        self._nft = nft
        self._kernel = kernel
        self._rotation = 0
        self._services: dict[int, vip_rules.Rendered] = {}
        """Rendered sandbox tables, keyed by the `id` of the services tuple, which the value keeps
        alive.
        """
        self._rules: ingress_rules.Rendered | None = None

    def set_services(self, operations: Sequence[SetServices]) -> dict[str, Exception]:
        """Update several sandboxes' VIP rules concurrently. Return the errors by sandbox ID."""
        self._rotation += 1
        known: dict[tuple[int, int, bool], _TableUpdate] = {}
        todo: dict[Path, _TableUpdate] = {}
        for operation in operations:
            key = (id(operation.before), id(operation.after), operation.is_new)
            if key not in known:
                known[key] = self._plan_update(operation)
            todo[sandbox_path(self._directory, operation.sandbox)] = known[key]
        is_large = any(update.is_large for update in known.values())
        threads_max = _THREADS_MAX_LARGE if is_large else _THREADS_MAX
        errors = run_in_each(todo, lambda path: self._write(todo[path]), threads_max)
        self._prune_cache({id(operation.after) for operation in operations})
        if is_large:
            release_memory()
        by_path = {sandbox_path(self._directory, o.sandbox): o.sandbox for o in operations}
        return {by_path[path]: error for path, error in errors.items()}

    def set_rules(self, operation: SetRules) -> None:
        """Update the node's firewall rules and the load balancing of its published ports.

        Raises:
            NftError: If the new rules are rejected. The old rules stay in effect.
        """
        self._rotation += 1
        after, rotation = self._rendered_rules(operation.after), self._rotation
        difference: tuple[str, ...] = ()
        if operation.before is not None and operation.before.base == operation.after.base:
            before = self._rendered_rules(operation.before)
            difference = ingress_rules.delta(before, after, rotation)
        self._rules = after
        update = _TableUpdate(
            difference,
            () if difference else ingress_rules.build(after, rotation, is_new=operation.is_new),
            lambda: ingress_rules.full(after, rotation),
            is_large=len(after.targets[IPV4]) >= _LARGE_TARGETS,
            has_ipv6=len(after.targets) > 1,
        )
        self._write(update)
        if update.is_large:
            release_memory()

    def _write(self, update: _TableUpdate) -> None:
        if update.difference:
            try:
                self._run(update.difference)
            except NftError:
                pass  # The table was modified externally, so replace it below.
            else:
                return
        elif not _chains():
            self._run(update.build)
            return
        try:
            self._nft.run(update.replace())
        except NftError as error:
            # In a user namespace, the size of a transaction is limited to the socket buffer.
            if not update.build or os.strerror(errno.EMSGSIZE) not in str(error):
                raise
            self._run(update.build)
        if not update.has_ipv6:
            remove_ipv6_table(self._nft)

    def _run(self, transactions: Sequence[str]) -> None:
        for transaction in transactions:
            self._nft.run(transaction)

    def _plan_update(self, operation: SetServices) -> _TableUpdate:
        after, rotation = self._rendered(operation.after), self._rotation
        difference: tuple[str, ...] = ()
        if operation.before is not None:
            difference = vip_rules.delta(self._rendered(operation.before), after, rotation)
        return _TableUpdate(
            difference,
            () if difference else vip_rules.build(after, rotation, is_new=operation.is_new),
            lambda: vip_rules.full(after, rotation),
            is_large=len(after.targets[IPV4]) >= _LARGE_TARGETS,
            has_ipv6=IPV6 in after.targets,
        )

    def _rendered(self, services: tuple[VirtualService, ...]) -> vip_rules.Rendered:
        known = self._services.get(id(services))
        if known is None:
            known = self._services[id(services)] = vip_rules.render(services)
        return known

    def _prune_cache(self, kept: set[int]) -> None:
        self._services = {key: value for key, value in self._services.items() if key in kept}

    def _rendered_rules(self, rules: IngressRules) -> ingress_rules.Rendered:
        if self._rules is not None and self._rules.rules is rules:
            return self._rules
        return ingress_rules.render(rules, self._kernel)


def remove_ipv6_table(nft: Nft) -> None:
    """Delete hivewire's `ip6` table in the calling thread's namespace, if it exists."""
    if any(family == IPV6.number for family, _ in _chains()):
        nft.run(delete_table(IPV6.table))


def _chains() -> list[tuple[int, str]]:
    """Return the (address family, name) pairs of hivewire's chains in the current namespace."""
    with Channel(NETLINK_NETFILTER) as channel:
        return dumps.read_chains(channel.dump(dumps.list_chains()), TABLE)
