"""A listed node that says what it likes: the worst that gossip has to bear."""

from __future__ import annotations

from random import Random

from gossip.core import Core, GossipConfig
from gossip.keys import PacketCipher, node_tag, read_envelope_untrusted
from gossip.messages import NODES, Address, Hello, Message, Record, Stamp, Update
from gossip.packets import encode, pack, unpack_untrusted
from gossip.protocol import GossipProtocol
from gossip.signatures import Signatures
from gossip.simulation.hosts import MemoryKeys
from gossip.timers import HybridClock
from tests.unit.gossip.pair import address, name_of


class Insider:
    """Seals and signs as `name`, in a life of its own choice."""

    def __init__(self, name: str = "z", *, life: int = 50, cluster_id: str = "c") -> None:
        self.name = name
        self.life = life
        self._keys = MemoryKeys(name)
        core = Core(
            node_id=name,
            life=life,
            config=GossipConfig.lan(),
            keys=self._keys,
            rng=Random(1),
            clock=HybridClock(0.0),
        )
        self.signatures = Signatures(core, cluster_id)
        self._sealer = PacketCipher(name, cluster_id, life.to_bytes(8, "big"))

    def hello(self, *, question: int = 0, answer: int = 0, home: Address | None = None) -> Hello:
        """Return an introduction."""
        return Hello(self.life, *(home or address(self.name)), "10.0.0.1", question, answer)

    def seal(self, receiver: str, *said: Message) -> bytes:
        """Return a packet for a node."""
        return self.seal_body(receiver, pack([encode(message) for message in said]))

    def seal_body(self, receiver: str, body: bytes) -> bytes:
        """Return a packet of any bytes."""
        cipher = self._keys.pair(MemoryKeys(receiver).public)
        return self._sealer.seal(body, cipher, node_tag(receiver))

    def tell(
        self,
        machine: GossipProtocol,
        *said: Message,
        now: float = 1.0,
        source: Address | None = None,
    ) -> None:
        """Hand over a packet."""
        packet = self.seal(name_of(machine), *said)
        machine.receive_datagram(packet, source or address(self.name), now=now)

    def tell_frame(self, machine: GossipProtocol, *said: Message, now: float = 1.0) -> bool:
        """Hand over a frame of a stream; return whether the stream may go on."""
        body = pack([encode(message) for message in said])
        return machine.receive_frame(body, peer=self.name, now=now)

    def heard(self, machine: GossipProtocol) -> list[tuple[Message, Address]]:
        """Return what a machine says to this node, and where; the rest is lost."""
        cipher = self._keys.pair(MemoryKeys(name_of(machine)).public)
        return [
            (message, to)
            for data, to in machine.datagrams_to_send()
            if read_envelope_untrusted(data).receiver == self._sealer.tag
            for message in unpack_untrusted(self._sealer.open_untrusted(data, cipher))
        ]

    def meet(
        self, machine: GossipProtocol, *, now: float = 1.0, source: Address | None = None
    ) -> None:
        """Shake hands with a machine, in whose list this node is."""
        self.tell(machine, self.hello(question=7), now=now, source=source)
        hellos = [m for m, _ in self.heard(machine) if isinstance(m, Hello)]
        question = max(hello.question for hello in hellos)  # 0: it has asked before
        assert question
        self.tell(machine, self.hello(answer=question), now=now, source=source)

    def write(
        self,
        key: str,
        version: int,
        value: bytes | None = b"v",
        *,
        scope: str = "net",
        hlc: int = 0,
    ) -> Update:
        """Return a signed record of this node; its attachments have version 1."""
        stamp = Stamp(self.life, 0 if scope == NODES else 1)
        return self.signatures.sign_update(
            Update(scope, self.name, stamp, Record(key, version, hlc, value))
        )

    def attach(self, machine: GossipProtocol, *, now: float = 1.0) -> None:
        """Let a machine attach to scope net, and be attached, too."""
        machine.attach("net", now=now)
        self.tell(machine, self.write("net", 1, b"", scope=NODES), now=now)

    def join(self, machine: GossipProtocol, *, now: float = 1.0) -> None:
        """Meet a machine, and be attached to scope net with it."""
        self.meet(machine, now=now)
        self.attach(machine, now=now)
