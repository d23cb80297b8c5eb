"""The member list, and this node's local view of each member's state (pure).

The managers determine which nodes are members, and their public keys. Only a member's own responses
prove that it is running.

Invariants:
    Only nodes on the managers' list are tracked.
    A member is ALIVE only after it has answered a challenge from this process.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from gossip.keys import Cipher, node_tag
from gossip.messages import Address, MemberState

_WINDOW_BITS = 128
"""Size of the replay window, in packets. Older packets are treated as replays."""
WINDOWS_MAX = 64
"""Maximum number of anti-replay windows kept for one member.

A window tracks the packet counters already received. Each restart of the member's daemon needs a
new one.
"""


@dataclass(frozen=True, slots=True)
class MemberEntry:
    """One entry of the member list that the managers distribute."""

    node_id: str
    host: str
    port: int
    data_address: str
    """IP address of the node for data-plane traffic."""
    public: bytes = field(repr=False)
    """The node's public keys (see `keys.NodeKeys`)."""


@dataclass(slots=True)
class NoteState:
    """The state of the notes between this node and one member (see `notes`)."""

    received: dict[str, bytes] = field(default_factory=dict[str, bytes])
    sequence: int = 0
    """Sequence number of the last note that was accepted from the member."""
    unconfirmed: dict[str, int] = field(default_factory=dict[str, int])
    """The topics to repeat, each with the last sequence number used before its value changed."""
    timer: int = 0

    def forget_received(self) -> None:
        """Discard the notes of the member's previous daemon."""
        self.received, self.sequence = {}, 0


@dataclass(slots=True, eq=False)
class Member:
    """This node's mutable state for one other member. Times are in monotonic seconds."""

    entry: MemberEntry
    node_id: str
    tag: bytes
    address: Address
    """The member's gossip IP address and port.

    It comes from the latest handshake or, before the first one, from the managers' member list.
    """
    data_address: str
    since: float
    """Time of the last state change, in monotonic seconds."""
    state: MemberState = MemberState.UNSEEN
    is_live: bool = False
    """Whether the state is ALIVE or SUSPECT."""
    reporter: str | None = None
    """ID of the node that reported the current state, or None if the member is ALIVE or UNSEEN."""
    incarnation: int = 0
    """Random ID of the current run of the member's daemon, as verified by the latest handshake.

    Records that the member published in other runs are ignored.
    """
    previous_incarnation: int = 0
    """Random ID of the previous run of the member's daemon.

    If this ID appears again, two hosts are using the same node ID.
    """
    salt: bytes = b""
    """Random prefix of the encryption nonces in the member's packets. It changes on each restart.
    """
    translated: Address | None = None
    """Source address of the member's packets if NAT changes their port, otherwise None."""
    cipher: Cipher | None = None
    """Cipher shared with the member, derived on first use."""
    windows: dict[bytes, tuple[int, int]] = field(default_factory=dict[bytes, tuple[int, int]])
    """The packet counters already received from the member, used to reject replayed packets.

    Each key is the random nonce prefix (salt) of one run of the member's daemon. Each value is the
    highest counter received, and a bitmap in which bit i is set if counter `highest - i` was
    received.
    """
    challenge: int = 0
    """Outstanding handshake challenge, or 0 if there is none."""
    challenge_created_at: float = -1e9
    """Monotonic time at which the pending handshake challenge was generated.

    The challenge expires relative to this time, even if it is sent again later.
    """
    challenge_sent_at: float = -1e9
    retry_at: float = 0.0
    retry_s: float = 0.0
    notes: NoteState = field(default_factory=NoteState)

    @property
    def reached_at(self) -> Address:
        """The IP address and port to which packets for this member are sent.

        If a NAT device changes the source port of the member's packets, the changed port is used,
        because the device accepts replies only there (RFC 4787).
        """
        return self.translated or self.address

    def accept_counter(self, salt: bytes, counter: int) -> bool:
        """Record a packet's counter, and return False if the packet is a replay (RFC 4303, 3.4.3).

        Counters are tracked separately for each `salt`, which identifies one run of the sender's
        daemon. This starts even before the handshake with that run is complete. Otherwise, an
        attacker could replay one captured packet repeatedly to use up the member's rate limits.
        """
        highest, seen = self.windows.get(salt, (0, 0))
        if counter > highest:
            seen = seen << min(counter - highest, _WINDOW_BITS) & ((1 << _WINDOW_BITS) - 1)
            highest = counter
        age = highest - counter
        if age >= _WINDOW_BITS or seen >> age & 1:
            return False
        self.windows[salt] = highest, seen | 1 << age
        if len(self.windows) > WINDOWS_MAX:
            del self.windows[next(oldest for oldest in self.windows if oldest != self.salt)]
        return True


class Members:
    """The table of all cluster members except this node."""

    __slots__ = ("_all", "_gone", "_live", "_tags", "by_tag", "version")

    def __init__(self) -> None:
        self.version = 0
        """Counter that increases with every change to the table."""
        self._all: dict[str, Member] = {}
        self._tags: dict[bytes, Member] = {}
        self.by_tag = self._tags.get
        """Function that returns the member with the given packet-header tag, or None."""
        self._live: list[str] = []
        self._gone: dict[str, Member] = {}

    def __len__(self) -> int:
        return len(self._all)

    def get(self, node_id: str) -> Member | None:
        """Return the member with this ID, or None if it is not on the member list."""
        return self._all.get(node_id)

    def known(self, node_id: str) -> Member:
        """Return the member with this ID.

        Raises:
            KeyError: If the node is not on the member list.
        """
        return self._all[node_id]

    def all(self) -> list[Member]:
        """Return all members, in any state."""
        return list(self._all.values())

    def live(self) -> list[str]:
        """Return the IDs of the members in state ALIVE or SUSPECT.

        The caller must not modify the list. It is a snapshot that later changes do not affect.
        """
        return self._live

    def not_live(self) -> list[Member]:
        """Return the members that are dead, have left, or have not completed a handshake."""
        return list(self._gone.values())

    def set_members(self, listed: Iterable[MemberEntry], *, now: float) -> list[Member]:
        """Replace the member list, and return the members that were removed.

        Args:
            listed: The managers' member list, excluding this node.
            now: Current monotonic time, in seconds.
        """
        desired = {one.node_id: one for one in listed}
        removed = [member for member in self._all.values() if member.node_id not in desired]
        for member in removed:
            del self._all[member.node_id], self._tags[member.tag]
            self._gone.pop(member.node_id, None)
        for node_id, one in desired.items():
            held = self._all.get(node_id)
            if held is not None:
                self._relist(held, one)
                continue
            tag, address = node_tag(node_id), (one.host, one.port)
            member = Member(one, node_id, tag, address, one.data_address, now)
            self._all[node_id] = self._tags[tag] = self._gone[node_id] = member
            self.version += 1
        if removed:
            self._live = [node_id for node_id in self._live if node_id in desired]
            self.version += 1
        return removed

    def set_state(
        self, member: Member, state: MemberState, *, now: float, by: str | None = None
    ) -> None:
        """Change a member's state in the local view.

        Args:
            member: Member to update.
            state: New state.
            now: Current monotonic time, in seconds.
            by: ID of the node that reported the state, such as the one whose probe failed.
        """
        member.state, member.reporter, member.since = state, by, now
        was_live, member.is_live = member.is_live, state <= MemberState.SUSPECT
        if member.is_live and not was_live:
            self._live = [*self._live, member.node_id]
            del self._gone[member.node_id]
        elif was_live and not member.is_live:
            self._live = [node_id for node_id in self._live if node_id != member.node_id]
            self._gone[member.node_id] = member
        self.version += 1

    def note_source(self, member: Member, source: Address) -> None:
        """Record the source address of a member's packet, to detect port translation by NAT."""
        if source == member.address:
            member.translated = None
        elif source[0] == member.address[0]:
            is_relay = any(source == other.address for other in self._all.values())
            member.translated = member.translated if is_relay else source

    def mark_alive(self, members: Iterable[Member]) -> None:
        """Set several members to ALIVE without a handshake. Used by simulations and tests."""
        for member in members:
            member.state, member.is_live = MemberState.ALIVE, True
            self._gone.pop(member.node_id, None)
        self._live = [node_id for node_id, member in self._all.items() if member.is_live]
        self.version += 1

    def _relist(self, member: Member, listed: MemberEntry) -> None:
        if listed == member.entry:
            return
        if listed.public != member.entry.public:
            member.cipher = None
        member.entry = listed
        member.address, member.data_address = (listed.host, listed.port), listed.data_address
        member.translated = None
        member.retry_s = member.retry_at = 0.0  # earlier attempts used the old entry
        self.version += 1
