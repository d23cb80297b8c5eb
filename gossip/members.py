"""The managers' list of nodes, and what this node believes of each (pure).

Who is a member, and with which keys, the managers say; whether it is up, only the member itself.

Invariants:
    nobody is known but who is listed;
    a member is ALIVE only since it answered a question of this process.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from gossip.keys import Cipher, node_tag
from gossip.messages import Address, MemberState

_WINDOW_BITS = 128
"""Packets older than this many are taken for replays."""
WINDOWS_MAX = 64
"""Replay windows kept per member: one for each salt, that is, for each start of its daemon."""


@dataclass(frozen=True, slots=True)
class MemberEntry:
    """One node, as the managers' list has it."""

    node_id: str
    host: str
    port: int
    data_address: str
    """Where the data plane reaches the node."""
    public: bytes = field(repr=False)
    """Its public keys (`keys.NodeKeys`)."""


@dataclass(slots=True, eq=False)
class Member:
    """One listed node."""

    entry: MemberEntry
    node_id: str
    tag: bytes
    address: Address
    """Where it said that it is, or as listed."""
    data_address: str
    since: float
    """When the state was taken, on this node's clock."""
    state: MemberState = MemberState.UNSEEN
    is_live: bool = False
    """Whether it counts as up (a suspect does)."""
    reporter: str | None = None
    """Who did not get an answer, if it is a suspect or dead."""
    incarnation: int = 0
    """As its latest Hello said; its records count with this stamp only."""
    previous_incarnation: int = 0
    """The one before."""
    salt: bytes = b""
    """Of the packets of that life."""
    translated: Address | None = None
    """Where it is heard from, if that is another port of its address."""
    cipher: Cipher | None = None
    """Made when it is first needed."""
    windows: dict[bytes, tuple[int, int]] = field(default_factory=dict[bytes, tuple[int, int]])
    """Replay windows by salt: the highest counter, and a bitmap whose bit i is highest - i."""
    challenge: int = 0
    """What it was last asked, and has not answered."""
    challenge_created_at: float = -1e9
    """When `challenge` was generated. Repeating it does not extend its validity."""
    challenge_sent_at: float = -1e9
    retry_at: float = 0.0
    retry_s: float = 0.0

    @property
    def reached_at(self) -> Address:
        """Where packets go. Whoever translates a port lets in answers alone (RFC 4787)."""
        return self.translated or self.address

    def accept_counter(self, salt: bytes, counter: int) -> bool:
        """Record an authenticated packet; return False if it is a replay (RFC 4303, 3.4.3).

        Salts without a completed handshake have windows too. Otherwise one recorded packet could
        use up the member's rate limits again and again.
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
    """All listed nodes but this one."""

    __slots__ = ("_all", "_gone", "_live", "_tags", "by_tag", "version")

    def __init__(self) -> None:
        self.version = 0
        """Grows with every change."""
        self._all: dict[str, Member] = {}
        self._tags: dict[bytes, Member] = {}
        self.by_tag = self._tags.get
        """Returns the member whose packets carry a tag, or None."""
        self._live: list[str] = []
        self._gone: dict[str, Member] = {}

    def __len__(self) -> int:
        return len(self._all)

    def get(self, node_id: str) -> Member | None:
        """Return a member, or None if it is not listed."""
        return self._all.get(node_id)

    def known(self, node_id: str) -> Member:
        """Return a listed member. Raises KeyError."""
        return self._all[node_id]

    def all(self) -> list[Member]:
        """Return every listed member."""
        return list(self._all.values())

    def live(self) -> list[str]:
        """Return the ids of the members that are up, suspects included; do not change the list.

        It does not change by itself: a change of members makes another.
        """
        return self._live

    def not_live(self) -> list[Member]:
        """Return the members that are not up."""
        return list(self._gone.values())

    def set_members(self, listed: Iterable[MemberEntry], *, now: float) -> list[Member]:
        """Take the managers' list, without this node; return who is gone."""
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
        """Believe something else of a member; `by`: who did not get an answer."""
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
        """Take note of where a member speaks from: its port may be translated."""
        if source == member.address:
            member.translated = None
        elif source[0] == member.address[0]:
            is_relay = any(source == other.address for other in self._all.values())
            member.translated = member.translated if is_relay else source

    def mark_alive(self, members: Iterable[Member]) -> None:
        """Take many members for alive at once."""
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
        member.retry_s = member.retry_at = 0.0  # until now it was greeted in vain
        self.version += 1
