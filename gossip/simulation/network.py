"""Gossip machines of many nodes in virtual time, and the network between them (pure).

Links have latency, loss, duplicates and reordering; they can be cut one way, and the network can be
parted. Nodes can be slow, paused, killed and restarted, and their wall clocks can jump. Managers
are not simulated, but for what they do to gossip: each node is told the list of nodes with a delay.
Everything random comes from the seed, and `trace` is a hash over every delivery: same seed, same
calls, same trace, in any process.

Invariants:
    a node takes one packet after another, each for `service_s`;
    what a node does not hear because of a fault costs no randomness, but everything sent does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from random import Random

from gossip.core import GossipConfig
from gossip.members import MemberEntry
from gossip.messages import Address, MemberState
from gossip.outbox import StreamPush
from gossip.protocol import GossipProtocol
from gossip.simulation.hosts import NEVER, Clock, Faults, MemoryKeys, Node
from gossip.views import Event

UNIX_S = 1_700_000_000.0
"""Unix time when a simulation begins."""
INBOX_MAX = 4000
"""Packets that a socket's buffer holds."""
_STREAM_S = 10.0
"""A stream that cannot be opened fails after this."""
_HASH_BITS = 64


class SimNetwork:
    """Machines, links and time."""

    def __init__(
        self,
        size: int,
        *,
        seed: int,
        config: GossipConfig | None = None,
        loss: float = 0.0,
        duplicates: float = 0.0,
        latency_s: tuple[float, float] = (0.0003, 0.002),
        service_s: float = 0.00005,
        streams: bool = True,
        list_delay_s: tuple[float, float] = (0.0, 0.2),
        skip_handshakes: bool = False,
    ) -> None:
        """`list_delay_s`: when a node is told that the managers' list has changed.

        `skip_handshakes`: the nodes know each other from the start.
        """
        self.seed = seed
        self.rng = Random(seed)  # noqa: S311 - a simulation must be repeatable
        self.config = config or GossipConfig.lan()
        self.faults = Faults(loss=loss, duplicates=duplicates, latency_s=latency_s, streams=streams)
        self.service_s = service_s
        self.delivered = 0
        self.largest = 0
        """Bytes of the largest datagram."""
        self.sent = Counter[str]()
        """Datagrams by sender."""
        self.cut: set[tuple[str, str]] = set()
        """(from, to): nothing passes."""
        self.nodes: dict[str, Node] = {}
        self.on_step: Callable[[Node], None] | None = None
        """Called after every step of a node."""
        self.on_event: Callable[[Node, Event], None] | None = None
        """Called with every event of a node."""
        self.on_packet: Callable[[Node, bytes], None] | None = None
        """Called with every datagram that a node takes."""
        self.listed: dict[str, MemberEntry] = {}
        """The managers' list."""
        self.disconnected: set[str] = set()
        """Nodes without a session: they are told nothing."""
        self._clock = Clock()
        # Probes follow Unix time, so scripted events at whole seconds would coincide with them.
        self._epoch_s = UNIX_S + Random(seed).random()  # noqa: S311 - as above
        self._list_delay_s = list_delay_s
        self._by_address: dict[Address, Node] = {}
        self._trace = 0
        nodes = [self._list(f"n{number}") for number in range(size)]
        for node in nodes:
            node.listed = list(self.listed.values())
            self._boot(node, met=nodes if skip_handshakes else ())

    @property
    def now(self) -> float:
        """Virtual time in seconds."""
        return self._clock.now

    @property
    def served(self) -> int:
        """Events so far: packets that arrived, timers and what else happened."""
        return self._clock.served

    @property
    def trace(self) -> str:
        """Hash over every delivery so far."""
        return f"{self._trace % (1 << _HASH_BITS):016x}"

    @property
    def up(self) -> list[Node]:
        """The nodes that run."""
        return [node for node in self.nodes.values() if node.is_up]

    def protocol(self, name: str) -> GossipProtocol:
        """Return a node's machine."""
        return self.nodes[name].protocol

    def add(self, name: str) -> Node:
        """Let the managers list a new node, and start it."""
        node = self._list(name)
        node.listed = list(self.listed.values())
        self._boot(node)
        self.distribute_members()
        return node

    def _list(self, name: str) -> Node:
        number = len(self.nodes)
        address = (f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}", 7946)
        node = Node(name, number, address, self.make_protocol(name), self.service_s, address)
        self.nodes[name] = self._by_address[address] = node
        self.listed[name] = MemberEntry(name, *address, "10.1.0.1", MemoryKeys(name).public)
        return node

    def remove(self, name: str) -> None:
        """Let the managers remove a node, which goes on."""
        del self.listed[name]
        self.distribute_members()

    def distribute_members(self) -> None:
        """Let the managers tell all nodes the list."""
        for node in self.nodes.values():
            if not node.is_list_due:
                node.is_list_due = True
                self.at(self.rng.uniform(*self._list_delay_s), partial(self._deliver_members, node))

    def _deliver_members(self, node: Node) -> None:
        node.is_list_due = False
        if node.is_up and node.name not in self.disconnected and node.name in self.listed:
            node.listed = list(self.listed.values())
            self.do(node.name, lambda m: m.set_members(node.listed, now=self.now))

    def do(self, name: str, action: Callable[[GossipProtocol], object]) -> None:
        """Let a node do something now."""
        node = self.nodes[name]
        action(node.protocol)
        self._flush(node)

    def receive_frame(self, name: str, frame: bytes, *, peer: str) -> None:
        """Let a node take a frame of a stream."""
        self.do(name, lambda m: m.receive_frame(frame, peer=peer, now=self.now))

    def attach(self, name: str, scope: str) -> None:
        """Let a node attach to a scope."""
        self.nodes[name].scopes.add(scope)
        self.do(name, lambda m: m.attach(scope, now=self.now))

    def detach(self, name: str, scope: str) -> None:
        """Let a node leave a scope."""
        self.nodes[name].scopes.discard(scope)
        self.do(name, lambda m: m.detach(scope, now=self.now))

    def publish(self, name: str, scope: str, key: str, value: bytes) -> None:
        """Let a node publish."""
        self.do(name, lambda m: m.publish(scope, key, value, now=self.now))

    def withdraw(self, name: str, scope: str, key: str) -> None:
        """Let a node withdraw."""
        self.do(name, lambda m: m.withdraw(scope, key, now=self.now))

    def kill(self, name: str) -> None:
        """Stop a node at once, with its host."""
        self.nodes[name].is_up = False
        self.nodes[name].inbox.clear()

    def restart(self, name: str, *, clock_s: float = 0.0) -> None:
        """Start a node again, in a new life; its wall clock is `clock_s` ahead of the others'."""
        node = self.nodes[name]
        node.begin(self.make_protocol(name, clock_s=clock_s))
        self._boot(node)
        self.distribute_members()  # its session does

    def pause(self, name: str) -> None:
        """Stop a node as SIGSTOP does: its socket goes on to receive."""
        self.nodes[name].is_paused = True

    def resume(self, name: str) -> None:
        """Let a paused node go on: its timers first, then what it received meanwhile."""
        node = self.nodes[name]
        node.is_paused = False
        self._set_alarm(node, node.protocol.next_timer())
        self._serve_inbox(node)

    def block(self, name: str) -> None:
        """Hold back what a node sends and receives; its timers go on."""
        self.nodes[name].is_blocked = True

    def unblock(self, name: str) -> None:
        """Let a blocked node send what it held back, and take what it received meanwhile."""
        node = self.nodes[name]
        node.is_blocked = False
        held, node.outbox = node.outbox, []
        for data, address in held:
            self._send(node, data, address)
        self._serve_inbox(node)

    def set_clock(self, name: str, skew_s: float) -> None:
        """Let a node's wall clock jump: it is wrong by `skew_s` from now on."""
        self.do(name, lambda m: m.set_wall_offset(self._epoch_s + skew_s))

    def split(self, *groups: Iterable[str]) -> None:
        """Part the network; nodes in no group stay together."""
        for node in self.nodes.values():
            node.side = 0
        for side, group in enumerate(groups, start=1):
            for name in group:
                self.nodes[name].side = side

    def heal(self) -> None:
        """Join all sides and mend all links; loss and the like stay as they are."""
        self.split()
        self.cut.clear()

    def run(
        self, seconds: float, until: Callable[[], bool] | None = None, *, every_s: float = 0.005
    ) -> bool:
        """Advance virtual time; return whether `until` held before `seconds` passed."""
        return self._clock.run(seconds, until, every_s=every_s)

    def at(self, delay_s: float, action: Callable[[], None]) -> None:
        """Do something later, while the simulation runs."""
        self._clock.at(self.now + delay_s, action)

    def states(self, name: str) -> dict[str, MemberState]:
        """Return what a node believes of all members."""
        return {view.node_id: view.state for view in self.protocol(name).members()}

    def all_report(self, name: str, state: MemberState) -> bool:
        """Tell whether every other running node believes `state` of a node."""
        return all(self.states(n.name).get(name) is state for n in self.up if n.name != name)

    def all_alive(self) -> bool:
        """Tell whether the running nodes see each other, and nobody else, alive."""
        names = {node.name for node in self.up}
        return all(
            {v.node_id for v in node.protocol.members() if v.state is MemberState.ALIVE} == names
            for node in self.up
        )

    def seen(self, name: str, scope: str) -> dict[tuple[str, str], bytes]:
        """Return the records a node sees in a scope."""
        return {(r.owner, r.key): r.value for r in self.protocol(name).records(scope)}

    def make_protocol(self, name: str, *, clock_s: float = 0.0) -> GossipProtocol:
        """Return a machine of this network, not started yet."""
        return GossipProtocol(
            node_id=name,
            cluster_id="cluster",
            config=self.config,
            keys=MemoryKeys(name),
            rng=Random(self.rng.getrandbits(64)),  # noqa: S311 - as above
            wall_offset_s=self._epoch_s + clock_s,
        )

    def _boot(self, node: Node, met: Iterable[Node] = ()) -> None:
        """Start a node that has met others already."""
        node.protocol.set_members(node.listed, now=self.now)
        node.protocol.assume_alive(other.protocol for other in met)
        node.protocol.start(node.address, "10.1.0.1", now=self.now)
        self._flush(node)

    def _flush(self, node: Node) -> None:
        protocol = node.protocol
        if protocol.has_output:
            self._drain_output(node, protocol)
        due = protocol.next_timer()
        if due < node.alarm_at:
            self._set_alarm(node, due)
        if self.on_step is not None:
            self.on_step(node)

    def _drain_output(self, node: Node, protocol: GossipProtocol) -> None:
        for event in protocol.events():
            if self.on_event is not None:
                self.on_event(node, event)
        for data, address in protocol.datagrams_to_send():
            if node.is_blocked:
                node.outbox.append((data, address))
            else:
                self._send(node, data, address)
        for push in protocol.streams_to_send():
            self._push(node, push)

    def _set_alarm(self, node: Node, due: float) -> None:
        node.alarm_at = due
        self._clock.at(max(due, self._clock.now), self._wake, node, due)

    def _wake(self, node: Node, due: float) -> None:
        if node.alarm_at != due:
            return
        node.alarm_at = NEVER
        if not node.is_up or node.is_paused:
            return
        protocol, now = node.protocol, self._clock.now
        due = protocol.next_timer()
        if due > now:  # what the alarm was set for has been cancelled
            self._set_alarm(node, due)
            return
        protocol.handle_timer(now=now)
        self._flush(node)

    def _passes(self, node: Node, other: Node) -> bool:
        if not other.is_up or other.side != node.side:
            return False
        return not self.cut or (node.name, other.name) not in self.cut

    def _send(self, node: Node, data: bytes, address: Address) -> None:
        self.sent[node.name] += 1
        if len(data) > self.largest:  # noqa: PLR1730 - for every packet: max() takes twice as long
            self.largest = len(data)
        other = self._by_address.get(address)
        if other is None or not self._passes(node, other):
            return
        faults, clock = self.faults, self._clock
        if faults.loss or faults.duplicates or faults.reorder:
            for wait in faults.waits(self.rng):
                clock.at(clock.now + wait, self._arrive, node, other, data)
            return
        shortest, longest = faults.latency_s
        wait = shortest + (longest - shortest) * self.rng.random()
        clock.at(clock.now + wait, self._arrive, node, other, data)

    def _arrive(self, sender: Node, node: Node, data: bytes, *, is_served: bool = False) -> None:
        """Let a node take a packet, or keep it in its socket; `is_served`: it comes from there."""
        if not node.is_up:
            return
        now = self._clock.now
        is_busy = node.busy_until > now or node.inbox or node.is_paused or node.is_blocked
        if is_busy and not is_served:
            if len(node.inbox) < INBOX_MAX:
                node.inbox.append((data, sender))
            self._serve_inbox(node)
            return
        node.busy_until = now + node.service_s
        self.delivered += 1
        # Hashes of numbers do not depend on the process, unlike those of text.
        self._trace = hash((self._trace, now, node.number, len(data)))
        node.last_sender = sender.name
        if self.on_packet is not None:
            self.on_packet(node, data)
        node.protocol.receive_datagram(data, sender.source, now=now)
        self._flush(node)

    def _serve_inbox(self, node: Node) -> None:
        if node.inbox and not (node.is_serving or node.is_paused or node.is_blocked):
            node.is_serving = True
            at = max(self.now, node.busy_until)
            self._clock.at(at, self._serve_next, node, node.protocol)

    def _serve_next(self, node: Node, protocol: GossipProtocol) -> None:
        if node.protocol is not protocol:
            return
        node.is_serving = False
        if node.is_paused or node.is_blocked or not node.is_up or not node.inbox:
            return
        data, sender = node.inbox.popleft()
        self._arrive(sender, node, data, is_served=True)
        self._serve_inbox(node)

    def _push(self, node: Node, push: StreamPush) -> None:
        """Carry a stream: two round trips, then it arrives whole; or it times out."""
        other = self._by_address.get(push.address)
        works = other is not None and self.faults.streams and self._passes(node, other)
        wait = 4 * self.rng.uniform(*self.faults.latency_s) if works else _STREAM_S
        finish = partial(self._finish_push, node, node.protocol, other if works else None, push)
        self._clock.at(self.now + wait, finish)

    def _finish_push(
        self, node: Node, protocol: GossipProtocol, other: Node | None, push: StreamPush
    ) -> None:
        is_sent = other is not None and self._passes(node, other)
        if is_sent and other is not None and not other.is_paused:
            for frame in push.frames:
                other.protocol.receive_frame(frame, peer=node.name, now=self.now)
            self._flush(other)
        if node.protocol is protocol and node.is_up and not node.is_paused:
            protocol.stream_done(push.node_id, is_sent=is_sent, now=self.now)
            self._flush(node)
