"""What gossip among many simulated nodes is measured by, in virtual time.

Convergence is NetworkDB's (moby `networkdb/convergence_test.go`): a quiet cluster, one change, and
the time until every node has it, in steps of a millisecond. Under churn, eight junk records are
written every 20 ms by other nodes in turn, up to 2,000, and every 100 ms one node leaves or joins
again; it is not waited for.

False alarms are the Lifeguard paper's interval experiment (Dadgar et al. 2017, section V-D): of 128
members, C are blocked for D and run for I, in turn, for 120 s. What a blocked member sends and
receives waits while its timers go on. Every time that any member takes a healthy one for dead is a
false positive (FP); at a healthy member it counts as FP- as well.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from gossip.core import GossipConfig
from gossip.messages import MemberState
from gossip.simulation.hosts import Node
from gossip.simulation.network import SimNetwork
from gossip.simulation.scenarios import NET, Detection, cluster, kill
from gossip.views import Event, MemberChanged

_TIMEOUT_S = 180.0
_STEP_S = 0.001
_SETTLE_S = 12.0
_HEADERS_BYTES = 28
"""IPv4 and UDP."""


@dataclass(frozen=True, slots=True)
class Distribution:
    """Some numbers, smallest first."""

    samples: Sequence[float]

    def at(self, share: float) -> float:
        """Return the nearest-rank percentile; `share` 0.5 is the median."""
        return self.samples[max(0, math.ceil(share * len(self.samples)) - 1)]

    @property
    def p50(self) -> float:
        """The median."""
        return self.at(0.5)

    @property
    def worst(self) -> float:
        """The largest."""
        return self.samples[-1]

    def text(self, scale: float = 1.0, digits: int = 0) -> str:
        """Return "p50/p90/max"."""
        parts = (self.at(0.5), self.at(0.9), self.worst)
        return "/".join(f"{scale * part:.{digits}f}" for part in parts)


def distribution(samples: Iterable[float]) -> Distribution:
    """Return figures of at least one sample."""
    return Distribution(tuple(sorted(samples)))


def _wait_s(net: SimNetwork, holds: Callable[[], bool], description: str, every_s: float) -> float:
    """Return how long it takes until something holds. Raises RuntimeError if it does not."""
    started = net.now
    if not net.run(_TIMEOUT_S, holds, every_s=every_s):
        raise RuntimeError(f"{description}: not within {_TIMEOUT_S:.0f} s, seed {net.seed}")
    return net.now - started


# Convergence.


class Change(Enum):
    """What happens once."""

    CREATE = "create"
    DELETE = "delete"
    JOIN_NETWORK = "join-network"
    WRITE_AFTER_JOIN = "write-after-join"


def converge_s(change: Change, nodes: int, *, seed: int, loss: float = 0.0) -> float:
    """Return how long one change takes to reach all nodes of a quiet cluster."""
    net = cluster(nodes, seed=seed)
    late = f"n{nodes - 1}" if change in {Change.JOIN_NETWORK, Change.WRITE_AFTER_JOIN} else ""
    for name in net.nodes:
        if name != late:
            net.attach(name, NET)
    if change is Change.DELETE:
        net.publish("n0", NET, "key", b"v")
    net.run(_SETTLE_S + net.rng.random())
    net.faults.loss = loss
    has_change, names = _apply(net, change, late), list(net.nodes)
    return _wait_s(net, lambda: all(map(has_change, names)), change.value, _STEP_S)


def converge_under_churn_s(nodes: int, *, seed: int) -> float:
    """Return how long one write takes to reach all stable nodes of a busy cluster."""
    net = cluster(nodes, seed=seed, scope=NET, settle_s=_SETTLE_S)
    stable = list(net.nodes)[:-1]
    _Churn(net, stable[1:], f"n{nodes - 1}").start()
    net.publish("n0", NET, "tracked", b"v")
    has_change = _holder(net, "n0", "tracked")
    return _wait_s(net, lambda: all(map(has_change, stable)), "churn", _STEP_S)


class _Churn:
    """Junk records, and one node that comes and goes."""

    PAUSE_S = 0.02
    WRITES = 8
    RECORDS_MAX = 2000
    STEPS_PER_FLAP = 5

    def __init__(self, net: SimNetwork, writers: Sequence[str], flapper: str) -> None:
        self._net = net
        self._writers = writers
        self._flapper = flapper
        self._steps = 0
        self._records = 0

    def start(self) -> None:
        net, writer = self._net, self._writers[self._steps % len(self._writers)]
        self._steps += 1
        for _ in range(self.WRITES):
            if self._records < self.RECORDS_MAX:
                self._records += 1
                net.publish(writer, NET, f"junk{self._records}", b"junk")
        if self._steps % self.STEPS_PER_FLAP == 0:
            is_in = NET in net.nodes[self._flapper].scopes
            (net.detach if is_in else net.attach)(self._flapper, NET)
        net.at(self.PAUSE_S, self.start)


def _apply(net: SimNetwork, change: Change, late: str) -> Callable[[str], bool]:
    """Make the change; return what tells whether a node has it."""
    match change:
        case Change.CREATE:
            net.publish("n0", NET, "key", b"v")
            return _holder(net, "n0", "key")
        case Change.DELETE:
            net.withdraw("n0", NET, "key")
            holds = _holder(net, "n0", "key")
            return lambda name: not holds(name)
        case Change.JOIN_NETWORK:
            net.attach(late, NET)
            return lambda name: name == late or late in net.protocol(name).peers(NET)
        case Change.WRITE_AFTER_JOIN:
            net.attach(late, NET)
            net.publish(late, NET, "key", b"v")
            return _holder(net, late, "key")


def _holder(net: SimNetwork, owner: str, key: str) -> Callable[[str], bool]:
    return lambda name: net.protocol(name).holds(NET, owner, key)


# Detection.


def detect(nodes: int, *, seed: int, config: GossipConfig | None = None) -> Detection:
    """Stop one node of a quiet cluster, unannounced."""
    net = cluster(nodes, seed=seed, config=config)
    net.run(_SETTLE_S + net.rng.random())
    return kill(net, net.rng.choice(list(net.nodes)))


def detect_in_turn(nodes: int, *, deaths: int, seed: int) -> list[Detection]:
    """Stop one node after another, each when all know of the one before."""
    net = cluster(nodes, seed=seed)
    net.run(_SETTLE_S + net.rng.random())
    names = net.rng.sample(list(net.nodes), deaths)
    return [kill(net, name) for name in names]


# Load.


@dataclass(frozen=True, slots=True)
class GossipLoad:
    """Of one node, on average, each second."""

    packets: float
    bytes: float
    """With IP and UDP headers."""


def idle(nodes: int, *, seed: int, lasts_s: float = 60.0) -> GossipLoad:
    """Return what idle nodes send, all attached to one scope, anti-entropy included."""
    net = cluster(nodes, seed=seed, scope=NET, settle_s=2 * _SETTLE_S)
    before = _sent(net)
    net.run(lasts_s)
    packets, size = (now - then for now, then in zip(_sent(net), before, strict=True))
    node_seconds = nodes * lasts_s
    return GossipLoad(packets / node_seconds, (size + packets * _HEADERS_BYTES) / node_seconds)


def hops(nodes: int, *, seed: int) -> int:
    """Return over how many hops one update reaches the last of all nodes."""
    net = cluster(nodes, seed=seed, scope=NET, settle_s=_SETTLE_S)
    found = {"n0": 0}

    def record(node: Node) -> None:
        if node.name not in found and node.protocol.holds(NET, "n0", "key"):
            found[node.name] = found.get(node.last_sender, 0) + 1

    net.publish("n0", NET, "key", b"v")
    net.on_step = record
    _wait_s(net, lambda: len(found) == nodes, "an update", _STEP_S)
    return max(found.values())


def repair_s(nodes: int, *, seed: int, config: GossipConfig | None = None) -> float:
    """Return how long a node that missed an update and an attachment goes without them.

    It hears nothing for a second, in which both are disseminated.
    """
    net = cluster(nodes, seed=seed, config=config, scope=NET)
    net.run(_SETTLE_S + net.rng.random())
    net.add("late")
    net.run(_SETTLE_S)
    net.split(["n1"])
    net.publish("n0", NET, "key", b"v")
    net.attach("late", NET)
    net.run(1.0)
    net.heal()
    protocol = net.protocol("n1")

    def has_both() -> bool:
        return protocol.holds(NET, "n0", "key") and "late" in protocol.peers(NET)

    return _wait_s(net, has_both, "repair", _STEP_S)


def _sent(net: SimNetwork) -> tuple[int, int]:
    counters = [node.protocol.counters for node in net.up]
    return sum(c.datagrams_out for c in counters), sum(c.bytes_out for c in counters)


# False alarms.


@dataclass(frozen=True, slots=True)
class BlockingPattern:
    """One run of Lifeguard's experiment."""

    blocked: int
    """C: members that block."""
    blocked_s: float
    """D."""
    normal_s: float
    """I."""


PATTERNS = tuple(
    BlockingPattern(blocked, blocked_s, normal_s)
    for blocked in (4, 16, 32)
    for blocked_s in (8.192, 32.768)
    for normal_s in (0.004, 0.256)
)
"""The cells that the anchors were measured with."""
LIFEGUARD = replace(GossipConfig.lan(), suspicion_multiplier=5, suspicion_max_multiplier=6)
"""The configuration under test, with the paper's alpha and beta."""
SWIM = replace(LIFEGUARD, health_max=0, suspicion_max_multiplier=1, isolated_after_s=math.inf)
"""The same without what Lifeguard adds to SWIM, to compare with."""


@dataclass(frozen=True, slots=True)
class FailureCounts:
    """What one run counted."""

    false: int
    """FP."""
    false_at_healthy: int
    """FP-."""
    true: int
    """Deaths of members that did block."""
    packets: int


def count_false_positives(
    case: BlockingPattern, config: GossipConfig, *, seed: int, nodes: int = 128
) -> FailureCounts:
    """Run one cell."""
    net = cluster(nodes, seed=seed, config=config, settle_s=_SETTLE_S)
    slow = set(net.rng.sample(list(net.nodes), case.blocked))
    deaths: list[tuple[str, str]] = []
    """Who says it, and of whom."""

    def record(node: Node, event: Event) -> None:
        if isinstance(event, MemberChanged) and event.state is MemberState.DEAD:
            deaths.append((node.name, event.node_id))

    def block(name: str) -> None:
        net.block(name)
        net.at(case.blocked_s, lambda: resume(name))

    def resume(name: str) -> None:
        net.unblock(name)
        net.at(case.normal_s, lambda: block(name))

    net.on_event = record
    before = sum(net.sent.values())
    for name in sorted(slow):
        block(name)
    net.run(120.0)
    false = [observer for observer, subject in deaths if subject not in slow]
    at_healthy = sum(observer not in slow for observer in false)
    packets = sum(net.sent.values()) - before
    return FailureCounts(len(false), at_healthy, len(deaths) - len(false), packets)
