"""What can be run by name: a cluster, what happens to it, and figures (pure).

Every scenario starts with nodes that know each other, all attached to one scope, unless it says
that they join first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from gossip.core import GossipConfig
from gossip.messages import NODES, MemberState
from gossip.packets import encode, pack
from gossip.simulation.hosts import Node
from gossip.simulation.network import SimNetwork
from gossip.views import Event, MemberChanged

NET = "net"
"""The scope that simulated nodes share."""
_SETTLE_S = 10.0
_TIMEOUT_S = 180.0
_TIMED_OUT = f"not within {_TIMEOUT_S:.0f} s"

Measurement = tuple[str, str]
"""What was measured, and the figure."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """One scenario."""

    summary: str
    play: Callable[[SimNetwork], Iterable[Measurement]]
    nodes: int = 25
    joins: bool = False
    """Whether the nodes have yet to find each other."""


@dataclass(frozen=True, slots=True)
class ScenarioResult:
    """What a run came to."""

    nodes: int
    measurements: tuple[Measurement, ...]
    trace: str
    """Equal for equal seeds."""

    @property
    def is_timed_out(self) -> bool:
        """Whether something that was waited for did not come."""
        return any(figure == _TIMED_OUT for _, figure in self.measurements)


def run_scenario(name: str, *, seed: int, nodes: int | None = None) -> ScenarioResult:
    """Run a scenario. Raises KeyError if there is none of that name."""
    scenario = SCENARIOS[name]
    size = nodes or scenario.nodes
    if scenario.joins:
        net = SimNetwork(size, seed=seed)
    else:
        net = cluster(size, seed=seed, scope=NET, settle_s=_SETTLE_S)
    measurements = list(scenario.play(net))
    packets = sum(net.sent.values())
    measurements += [
        ("virtual time", _seconds(net.now)),
        ("packets", f"{packets} ({packets / net.now / len(net.nodes):.2f} a node and second)"),
        ("deaths declared", str(sum(n.protocol.counters.deaths for n in net.nodes.values()))),
    ]
    return ScenarioResult(size, tuple(measurements), net.trace)


def cluster(
    size: int,
    *,
    seed: int,
    config: GossipConfig | None = None,
    scope: str | None = None,
    settle_s: float = 0.0,
) -> SimNetwork:
    """Return a network of nodes that have met, all attached to `scope`.

    They did not have to find each other: joining is another thing to measure, and takes a thousand
    nodes minutes of real time.
    """
    net = SimNetwork(size, seed=seed, config=config, skip_handshakes=True)
    if scope is not None:
        for name in net.nodes:
            net.attach(name, scope)
        _exchange(net)
    net.run(settle_s)
    return net


def _exchange(net: SimNetwork) -> None:
    """Let every node know what all others have written, as a stream of anti-entropy would."""
    deltas: list[bytes] = []
    for node in net.nodes.values():
        node.protocol.handle_timer(now=net.now)  # it signs the head of its log
        deltas += map(encode, node.protocol.own_deltas(NODES))
    frame = pack(deltas)
    first, second, *_ = (*net.nodes, "")
    for name in net.nodes if second else ():
        net.receive_frame(name, frame, peer=first if name != first else second)


@dataclass(frozen=True, slots=True)
class Detection:
    """Seconds after a node stopped."""

    first_s: float
    """Until one member takes it for dead."""
    all_s: float
    """Until all do."""


def kill(net: SimNetwork, name: str) -> Detection:
    """Stop a node and wait until all others know."""
    known_at: dict[str, float] = {}

    def note(node: Node, event: Event) -> None:
        if isinstance(event, MemberChanged) and event.node_id == name:
            if event.state is MemberState.DEAD:
                known_at.setdefault(node.name, net.now)
            else:
                known_at.pop(node.name, None)

    net.on_event = note
    net.kill(name)
    started, others = net.now, len(net.up)
    if not net.run(_TIMEOUT_S, lambda: len(known_at) == others, every_s=0.0):
        raise RuntimeError(f"{name} died and {others - len(known_at)} nodes do not know")
    net.on_event = None
    times = known_at.values()
    return Detection(min(times) - started, max(times) - started)


def _join(net: SimNetwork) -> Iterable[Measurement]:
    yield "all know all after", until(net, net.all_alive)


def _idle(net: SimNetwork) -> Iterable[Measurement]:
    before = sum(net.sent.values())
    net.run(60)
    packets = sum(net.sent.values()) - before
    yield "packets a node and second", f"{packets / 60 / len(net.nodes):.2f}"


def _update(net: SimNetwork) -> Iterable[Measurement]:
    yield "all have one record after", _spread(net)


def _lossy(net: SimNetwork) -> Iterable[Measurement]:
    net.faults.loss = 0.2
    yield "all have one record after", _spread(net)
    net.run(60)
    net.faults.loss = 0.0
    yield "all alive after the loss ended", until(net, net.all_alive)


def _death(net: SimNetwork) -> Iterable[Measurement]:
    found = kill(net, "n1")
    yield "first to know after", _seconds(found.first_s)
    yield "all know after", _seconds(found.all_s)


def _pause(net: SimNetwork) -> Iterable[Measurement]:
    net.pause("n1")
    net.run(30)
    yield (
        "takes it for dead",
        str(sum(net.states(n.name)["n1"] is MemberState.DEAD for n in net.up)),
    )
    net.resume("n1")
    yield "all alive after it woke", until(net, net.all_alive)


def _partition(net: SimNetwork) -> Iterable[Measurement]:
    names = list(net.nodes)
    net.split(names[: len(names) // 2])
    net.run(60)
    net.publish(names[0], NET, "key", b"v")
    net.heal()
    yield "all alive after it healed", until(net, net.all_alive)
    holds = [net.protocol(name).holds for name in names]

    def have_all() -> bool:
        return all(holder(NET, names[0], "key") for holder in holds)

    yield "from then on until all have what was said meanwhile", until(net, have_all)


def _one_way(net: SimNetwork) -> Iterable[Measurement]:
    net.cut.add(("n1", "n0"))
    net.run(60)
    yield "probes that only helpers answered", str(net.protocol("n0").counters.probes_relayed)


def _restart(net: SimNetwork) -> Iterable[Measurement]:
    for name in net.nodes:
        net.kill(name)
    for name in net.nodes:
        net.restart(name)
    yield "all know all after", until(net, net.all_alive)


def _spread(net: SimNetwork) -> str:
    net.publish("n0", NET, "key", b"v")
    holds = [node.protocol.holds for node in net.up]
    return until(net, lambda: all(holder(NET, "n0", "key") for holder in holds))


def until(net: SimNetwork, holds: Callable[[], bool]) -> str:
    """Return how long it takes until something holds, or say that it does not come."""
    started = net.now
    every_s = 0.001 if len(net.nodes) < 100 else 0.05  # noqa: PLR2004 - asking all is dear
    if not net.run(_TIMEOUT_S, holds, every_s=every_s):
        return _TIMED_OUT
    return _seconds(net.now - started)


def _seconds(value: float) -> str:
    return f"{value:.3f} s"


SCENARIOS = {
    "death": Scenario("One node stops without a word.", _death),
    "idle": Scenario("Nothing happens for a minute.", _idle),
    "join": Scenario("All nodes start at once and look for the first.", _join, 60, joins=True),
    "lossy": Scenario("A fifth of all packets is lost for a minute.", _lossy),
    "one-way": Scenario("One node no longer hears another, which hears it.", _one_way),
    "partition": Scenario("The network is parted for a minute, and heals.", _partition),
    "pause": Scenario("One node sleeps for 30 s, and wakes.", _pause),
    "restart": Scenario("All nodes restart at once, keeping their disks.", _restart),
    "update": Scenario("One record is published.", _update),
}
"""By name."""
