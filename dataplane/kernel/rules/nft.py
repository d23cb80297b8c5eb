"""Renders load balancing as nftables commands (pure).

A `Target` is a VIP or a published port. It is rendered as a chain with the rule `dnat to numgen inc
mod N map {0: ..., 1: ...}`, and a verdict map element that jumps to that chain. A target without
backends is instead added to a set whose members are rejected. Each table also has an empty
generation chain, named after a digest of the table's contents, which shows after a restart whether
the table is up to date.

A sticky port maps a hash of the client's address instead (see `dataplane.affinity`).

The kernel commits a transaction without yielding the CPU. Thousands of targets in one transaction
would stall every process on that core, including the daemon, and use tens of MB for parsing. Large
changes and large new tables are therefore split into several transactions. Each target changes
atomically within one of them, and the last one adds the generation chain.

Invariant: applying `changes(before, after)` to a table rendered from `before` yields the table
rendered from `after`, apart from the backend at which each round robin starts.

A packet that traverses a rule while the rule is being replaced can find its anonymous map empty
(seen on Linux 6.18). Each load-balancing rule is therefore followed by a fallback rule without a
map. All other lookups use named maps, in which a change touches only the elements that differ.

`numgen` restarts at zero whenever its rule is rewritten, so the caller varies the first backend
(`rotation`). Otherwise, all nodes and sandboxes would favor the same one after each change.

Source: nft(8). The syntax is limited to that of nft 1.0.6, which needs a newline before each
closing brace.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from functools import cached_property
from itertools import batched

from dataplane.addressing import Address
from dataplane.affinity import BUCKETS, SEED
from dataplane.kernel.names import GENERATION
from dataplane.memo import differing
from dataplane.port_ranges import format_range, runs

DATAGRAMS = "datagrams"
"""Name of the nftables set that becomes non-empty once its table has load-balanced a UDP packet.

While the set is empty, there are no UDP conntrack entries to flush, so the driver skips the flush.
"""
NOTE_DATAGRAMS = f"meta l4proto udp add @{DATAGRAMS} {{ meta l4proto }}"
"""An nftables rule that adds an element to the `DATAGRAMS` set when a UDP flow is load-balanced.

It is placed before the DNAT rule. Like all NAT rules, it sees only the first packet of each flow.
"""
BALANCED, REFUSED = "balanced", "refused"
"""Names of the sets that count load-balanced and refused connections per target.

Only the first packet of a connection is counted. Unlike counters in the targets' chains, the sets
survive a change of backends and list only the targets in use. The kernel limits each set to 65,535
elements.
"""
LIMIT_UNANSWERED = "ct timeout set unanswered"
"""An nftables statement that applies the policy of `timeout_block` to a new TCP connection."""
DYNAMIC = "flags dynamic,timeout; gc-interval 10m"
"""Declares a set to which rules add elements.

The kernel scans such a set once a second, even if nothing in it can expire, and accepts another
interval only with the flag `timeout`. Elements still expire only if they are given a timeout.
"""
RANGES = "_ranges"
"""The suffix of the interval set that holds the ranges of a set of ports.

Single ports stay in a hash set, because each deletion from an interval set scans all its elements.
"""
INTERVAL = "; flags interval"
_SYN_SENT_S = 2
"""Conntrack timeout for an unanswered SYN. Clients retransmit after 1 s and after another 2 s (RFC
6298), so the second retransmission is load-balanced again.
"""
TARGETS_MAX = 64
"""Maximum number of VIPs or published ports that one nftables transaction adds or changes.

It keeps the kernel's time for a transaction short.
"""
STICKY_TARGETS_MAX = 8
"""The same limit if any target is sticky. Each has a map of 8 to 11 kB, and in a user namespace a
transaction must fit the default socket buffer of 208 kB.
"""


@dataclass(frozen=True)
class Target:
    """A load-balanced destination, either a VIP or a published port, with its backends."""

    chain: str
    key: str
    """The nftables key for this VIP or port.

    It is used in the verdict map that selects the load-balancing chain, or, if there are no
    backends, in the set of destinations to reject.
    """
    match: str
    """The nftables match expressions that come before `dnat` in the rules for this VIP or port.

    The text is either empty or ends with a space.
    """
    backends: tuple[str, ...]
    may_be_datagrams: bool
    """Whether the chain needs `NOTE_DATAGRAMS`."""
    hashed: str = ""
    """For a sticky target, the expression for the client's address, such as `ip saddr`."""
    buckets: tuple[int, ...] = ()
    """For a sticky target with several backends, the index of each bucket's backend."""
    guard: tuple[str, ...] = ()
    """Rules that come first in the chain, and keep some connections from being load-balanced."""

    @cached_property
    def description(self) -> str:
        """The target's key, backends and guard, as input for `digest`."""
        buckets = [f"{self.hashed} {self.buckets}"] if self.buckets else []
        return "\n".join((f"{self.key}={','.join(self.backends)}", *self.guard, *buckets))

    def rotated(self, rotation: int) -> tuple[str, ...]:
        """Return the backends in the order of a round robin that starts at `rotation`."""
        first = rotation % len(self.backends)
        return (*self.backends[first:], *self.backends[:first])

    def rules(self, rotation: int) -> list[str]:
        """Return the DNAT rules of the target's chain, with the backends rotated by `rotation`."""
        count, rotated = len(self.backends), self.rotated(rotation)
        rules = [*self.guard, NOTE_DATAGRAMS] if self.may_be_datagrams else [*self.guard]
        if self.buckets:
            entries = ", ".join(f"{n} : {self.backends[at]}" for n, at in enumerate(self.buckets))
            bucket = f"jhash {self.hashed} mod {BUCKETS} seed {SEED:#x}"
            rules.append(f"{self.match}dnat to {bucket} map {{ {entries} }}")
        elif count > 1:
            entries = ", ".join(f"{number} : {backend}" for number, backend in enumerate(rotated))
            rules.append(f"{self.match}dnat to numgen inc mod {count} map {{ {entries} }}")
        return [*rules, f"{self.match}dnat to {_destination(rotated[0])}"]


def _destination(backend: str) -> str:
    """Convert a map value, `ADDRESS` or `ADDRESS . PORT`, to the operand of `dnat to`."""
    address, _, port = backend.partition(" . ")
    if not port:
        return address
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


@dataclass(frozen=True, slots=True)
class Balancer:
    """The names of the nftables table, verdict map and reject set that make up a load balancer."""

    table: str
    """The table's address family and name, such as `ip hivewire`."""
    map: str
    key_type: str
    rejected: str
    """Name of the nftables set of VIPs or ports that have no backends and reject connections."""
    has_ranges: bool = False
    """Whether `map` and `rejected` each have a companion for `RANGES`."""

    def ranges(self) -> Balancer:
        """Return the names for the targets that are ranges."""
        return replace(self, map=self.map + RANGES, rejected=self.rejected + RANGES)


class Step(Enum):
    """One step in changing a target. The value is the template of its nftables command."""

    REJECT = "add element {0.table} {0.rejected} {{ {1.key} }}"
    UNREJECT = "delete element {0.table} {0.rejected} {{ {1.key} }}"
    LINK = "add element {0.table} {0.map} {{ {1.key} : goto {1.chain} }}"
    UNLINK = "delete element {0.table} {0.map} {{ {1.key} : goto {1.chain} }}"
    FLUSH = "flush chain {0.table} {1.chain}"
    DELETE = "delete chain {0.table} {1.chain}"
    FILL = "add chain {0.table} {1.chain}"
    """Creates the chain if it is missing, and appends the target's rules."""


EXAMPLE = Target("example", "example", "", ("example", "another"), may_be_datagrams=True)
"""A dummy load-balanced destination, used to hash the format of a table's rules.

See `digest`, which hashes the real VIPs and ports separately.
"""


def digest(example: str, parts: Iterable[str]) -> str:
    """Return a 24-digit hexadecimal hash that identifies the contents of an nftables table.

    Args:
        example: The table's text, rendered with one dummy VIP or port (`EXAMPLE`). If a new release
            changes the format of the rules, this text and the hash change, so the table is
            rewritten.
        parts: All other inputs on which the table's contents depend.
    """
    return hashlib.sha256((example + "\n".join((*parts, ""))).encode()).hexdigest()[:24]


UNFINISHED = digest("", ())
"""The digest of a new table before its targets are added."""


def generation_chain(name: str) -> str:
    """Return the name of the empty nftables chain that labels a table with the hash `name`."""
    return GENERATION + name


def batch_size(targets: Iterable[Target]) -> int:
    """Return how many of `targets` one transaction may add or change."""
    return STICKY_TARGETS_MAX if [it for it in targets if it.buckets] else TARGETS_MAX


def replace_table(table: str, body: Sequence[str]) -> str:
    """Return nftables commands that create or replace `table` with the lines in `body`."""
    return "\n".join(
        (f"table {table} {{}}", f"delete table {table}", f"table {table} {{", *body, "}\n")
    )


def delete_table(table: str) -> str:
    """Return nftables commands that delete `table`, and succeed even if it does not exist."""
    return f"table {table} {{}}\ndelete table {table}\n"


def replace_rules(table: str, chain: str, rules: Iterable[str]) -> list[str]:
    """Return nftables commands, one per line, that replace the rules of an existing chain."""
    return [f"flush chain {table} {chain}", *(f"add rule {table} {chain} {it}" for it in rules)]


def set_block(name: str, kind: str, elements: Sequence[str], keyword: str = "set") -> list[str]:
    """Return the lines that define a set or map inside an nftables table.

    Args:
        name: Name of the set or map.
        kind: Its `type ...` or `typeof ...` declaration, followed by any flags.
        elements: Its initial elements.
        keyword: Either `set` or `map`.
    """
    filled = [f"  elements = {{ {', '.join(elements)} }}"] if elements else []
    return [f" {keyword} {name} {{", f"  {kind}", *filled, " }"]


def port_elements(ports: Iterable[tuple[object, int]]) -> frozenset[str]:
    """Return set elements for pairs of a key's first fields and a port, with one for each range."""
    found = runs(set(ports), lambda port: port)
    return frozenset(f"{run[0][0]} . {format_range(run[0][1], len(run))}" for run in found)


def _is_range(element: str) -> bool:
    return "-" in element


def split_ranges(name: str, elements: frozenset[str]) -> dict[str, frozenset[str]]:
    """Divide the result of `port_elements` between a set and its companion for `RANGES`."""
    ranges = frozenset(filter(_is_range, elements))
    return {name: elements - ranges, name + RANGES: ranges}


def in_ranges(rule: str, name: str) -> str:
    """Return a rule or match with its lookup in the set `name` replaced by one in `RANGES`."""
    before, _, after = rule.partition(f"@{name}")
    # nft 1.0.6 miscompiles `meta l4proto` in the key of an interval set.
    key = before.replace("meta l4proto . ", "ct protocol . ")
    return f"{key}@{name}{RANGES}{after}"


def with_ranges(rule: str, name: str) -> tuple[str, str]:
    """Return a rule that looks up the set `name`, and the same rule for its `RANGES`."""
    return rule, in_ranges(rule, name)


def target_elements(targets: Iterable[tuple[Address, str, int]]) -> frozenset[str]:
    """Like `port_elements`, for triples of an address, a protocol and a port."""
    found = runs(targets, lambda it: (it[:2], it[2]))
    firsts = ((*run[0], len(run)) for run in found)
    return frozenset(f"{a} . {kind} . {format_range(n, count)}" for a, kind, n, count in firsts)


def bounded(declaration: str, size: int) -> str:
    """Add a size limit to a set's declaration, for which the kernel uses a faster hash table."""
    return f"{declaration}; size {max(size, 1)}"


def expiring(timeout_s: int, size: int) -> str:
    """Like `DYNAMIC`, for a set whose elements expire. They count toward `size` until a scan."""
    return f"flags dynamic,timeout; timeout {timeout_s}s; gc-interval {timeout_s}s; size {size}"


def datagrams_block(name: str = DATAGRAMS, *, is_new: bool) -> list[str]:
    """Return the lines that define the nftables set that records whether UDP was load-balanced.

    Args:
        name: Name of the set, if it records other UDP flows.
        is_new: Whether these are the network namespace's first load-balancing rules. If so, the set
            starts empty. Otherwise, it starts with an element, because UDP flows from the earlier
            rules may still exist.
    """
    return set_block(name, f"type inet_proto; size 1; {DYNAMIC}", () if is_new else ("udp",))


def timeout_block(others: Sequence[tuple[str, int]], ip: str) -> list[str]:
    """Return the lines that define the conntrack timeout policy for load-balanced connections.

    Args:
        others: (TCP state, seconds) pairs. Omitted states get the kernel's defaults.
        ip: The table's family, `ip` or `ip6`.
    """
    policy = {**dict(others), "syn_sent": _SYN_SENT_S}
    values = ", ".join(f"{state} : {seconds}" for state, seconds in policy.items())
    head = [" ct timeout unanswered {", "  protocol tcp", f"  l3proto {ip}"]
    return [*head, f"  policy = {{ {values} }}", " }"]


def chain_block(name: str, rules: Sequence[str], hook: str = "") -> list[str]:
    """Return the lines that define a chain inside an nftables table.

    Args:
        name: Name of the chain.
        rules: The chain's rules, in order.
        hook: The `type ... hook ...` declaration of a base chain, or "" for a regular chain.
    """
    head = [f"  {hook};"] if hook else []
    return [f" chain {name} {{", *head, *(f"  {rule}" for rule in rules), " }"]


def balancer_blocks(balancer: Balancer, targets: Sequence[Target], rotation: int) -> list[str]:
    """Return the lines that define a load balancer's sets, chains and verdict map inside a table.

    Args:
        balancer: Names of the load balancer's nftables objects.
        targets: The VIPs or published ports to load-balance.
        rotation: Offset of the backend at which each round robin starts.
    """
    groups = [(balancer, "", [it for it in targets if not _is_range(it.key)])]
    if balancer.has_ranges:
        groups.append((balancer.ranges(), INTERVAL, [it for it in targets if _is_range(it.key)]))
    blocks: list[str] = []
    for names, flags, group in groups:
        rejected = [target.key for target in group if not target.backends]
        blocks.extend(set_block(names.rejected, f"type {balancer.key_type}{flags}", rejected))
    for name in (BALANCED, REFUSED):
        blocks.extend(set_block(name, f"type {balancer.key_type}; {DYNAMIC}", ()))
    for target in targets:
        if target.backends:
            blocks.extend(chain_block(target.chain, target.rules(rotation)))
    for names, flags, group in groups:
        verdicts = [f"{target.key} : goto {target.chain}" for target in group if target.backends]
        kind = f"type {balancer.key_type} : verdict{flags}"
        blocks.extend(set_block(names.map, kind, verdicts, "map"))
    return blocks


def changes(
    balancer: Balancer, before: Sequence[Target], after: Sequence[Target], rotation: int
) -> list[list[str]]:
    """Return one list of nftables commands for each target that was added, changed or removed.

    Unchanged targets keep their round-robin position.

    Args:
        balancer: Names of the load balancer's nftables objects.
        before: The installed targets.
        after: The desired targets.
        rotation: Offset of the backend at which each rewritten round robin starts.
    """
    return [list(_commands(balancer, change, rotation)) for change in steps(before, after)]


def steps(before: Sequence[Target], after: Sequence[Target]) -> list[list[tuple[Step, Target]]]:
    """Return one list of steps for each target that was added, changed or removed."""
    old, new = ({it.key: it for it in targets} for targets in differing(before, after))
    # Removals come first, because a new range of ports may overlap an old one.
    keys = (*sorted(old.keys() - new.keys()), *sorted(new))
    pairs = ((old.get(key), new.get(key)) for key in keys)
    return [list(_change(was, will_be)) for was, will_be in pairs if was != will_be]


def transactions(
    first: Sequence[str], parts: Sequence[Sequence[str]], last: Sequence[str], parts_max: int
) -> tuple[str, ...]:
    """Group nftables commands into one or more transactions of bounded size.

    Args:
        first: Commands to put at the start of the first transaction.
        parts: Lists of commands. A list is never split across transactions.
        last: Commands to put at the end of the last transaction.
        parts_max: Maximum number of parts per transaction.
    """
    return tuple("\n".join(it) + "\n" for it in batches(first, parts, last, parts_max))


def batches[Command](
    first: Sequence[Command],
    parts: Sequence[Sequence[Command]],
    last: Sequence[Command],
    parts_max: int,
) -> list[list[Command]]:
    """Return the commands of each of the `transactions`, in any encoding."""
    groups = list(batched(parts, parts_max, strict=False)) or [()]
    found = [[command for part in group for command in part] for group in groups]
    found[0][:0] = first
    found[-1] += last
    return found


def generation_commands(verb: str, tables: Iterable[str], digest: str) -> list[str]:
    """Return the commands that add or delete the chain which labels each table with its digest.

    Args:
        verb: `add` or `delete`.
        tables: The address family and name of each table.
        digest: Hash of the tables' contents.
    """
    return [f"{verb} chain {table} {generation_chain(digest)}" for table in tables]


def _change(before: Target | None, after: Target | None) -> Iterator[tuple[Step, Target]]:
    was_served = before is not None and bool(before.backends)
    is_served = after is not None and bool(after.backends)
    if before is not None and not was_served and (after is None or is_served):
        yield Step.UNREJECT, before
    if after is not None and not is_served and (before is None or was_served):
        yield Step.REJECT, after
    if before is not None and was_served:
        removal = (Step.FLUSH,) if is_served else (Step.UNLINK, Step.FLUSH, Step.DELETE)
        yield from ((step, before) for step in removal)
    if after is not None and is_served:
        yield Step.FILL, after
        if not was_served:
            yield Step.LINK, after


def _commands(
    balancer: Balancer, change: Iterable[tuple[Step, Target]], rotation: int
) -> Iterator[str]:
    for step, target in change:
        yield step.value.format(balancer.ranges() if _is_range(target.key) else balancer, target)
        if step is Step.FILL:
            yield from (
                f"add rule {balancer.table} {target.chain} {rule}"
                for rule in target.rules(rotation)
            )
