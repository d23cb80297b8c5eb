"""How two nodes find out that the other is up, and in which life (pure).

Each asks the other a number that it has just drawn; the answer shows that the member lives now, and
which salt its packets have. So neither disk nor clock is needed to tell a restarted node from a
recorded packet, and nobody can say of another that it is up.

    A                      B
    Hello(question=a)  ->
                       <-  Hello(question=b, answer=a)     A knows B
    Hello(answer=b)    ->                                  B knows A

Who is listed and not up is greeted again after ever longer pauses, and at once when others say that
it is up, or that it is in another life.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import repeat

from gossip.core import Core
from gossip.members import Member
from gossip.messages import Address, Hello, MemberState, Message
from gossip.outbox import Outbox
from gossip.timers import TokenBucket

_CHALLENGE_TTL_S = 10.0
"""An answer that was kept back for longer proves nothing."""
_IN_FLIGHT_S = 0.02
"""A question that was asked so lately is not repeated when its member asks something itself."""
_RELAY_AFTER_S = 0.5
"""After so long without an answer helpers are asked to pass greetings on."""
_TICK_S = 0.02
_RETRY_EACH_S = 5.0
"""So often one of the missing is greeted at least: a partition may have healed."""
_HELLOS_PER_TICK_MAX = 64
"""Members that are greeted in one tick: a thousand take a third of a second."""
_REVERIFY_INTERVAL_S = 0.1
"""Between two greetings because of what others say."""
_REVERIFY_PER_S = 200.0
_REVERIFY_BURST = 1000.0


class Handshakes:
    """One node's introductions."""

    def __init__(
        self, core: Core, outbox: Outbox, on_verified: Callable[[Member, Hello, bytes, float], None]
    ) -> None:
        """`on_verified`: called with a member, its answer and the salt of its packets."""
        self._core, self._outbox, self._on_verified = core, outbox, on_verified
        self.local_hello = Hello(core.incarnation, "127.0.0.1", 1, "127.0.0.1", 0, 0)
        """What this node says of itself."""
        self.send_via_relays: Callable[[Member, int, Iterable[Message]], object]
        """`Prober.send_via_relays`: perhaps others reach whom this node does not."""
        self._reverify_budget = TokenBucket(rate=_REVERIFY_PER_S, burst=_REVERIFY_BURST)
        self._timer = 0

    def schedule_hellos(self, *, now: float) -> None:
        """Greet whoever is listed and not up, as soon as its turn comes."""
        self._core.timers.cancel(self._timer)
        self._timer = self._core.timers.at(now, self._send_due_hellos)

    def reverify(self, member: Member, *, now: float, to: Address | None = None) -> None:
        """Ask a member itself: somebody says that it is up, or in another life, perhaps at `to`."""
        if now >= member.challenge_sent_at + _REVERIFY_INTERVAL_S and self._reverify_budget.take(
            1, now=now
        ):
            self._send_hello(member, now=now, to=to)

    def handle_hello(
        self, hello: Hello, member: Member, salt: bytes, source: Address, now: float
    ) -> None:
        """Take a member's introduction."""
        is_answer = hello.response and hello.response == member.challenge
        if is_answer and now <= member.challenge_created_at + _CHALLENGE_TTL_S:
            member.challenge = 0
            self._on_verified(member, hello, salt, now)
            self._core.members.note_source(member, source)
        if member.salt == salt:
            self._learn_address(member, (hello.host, hello.port), source, now=now)
        if hello.challenge and self._outbox.may_respond(member, now=now):
            is_requested = (
                source == member.reached_at and now < member.challenge_sent_at + _IN_FLIGHT_S
            )
            is_known = member.is_live and member.salt == salt
            challenge = 0 if is_known or is_requested else self._challenge(member, now=now)
            self._outbox.send(member, self._make_hello(challenge, hello.challenge), to=source)

    def _learn_address(self, member: Member, home: Address, source: Address, *, now: float) -> None:
        """Take a member's new address once it speaks from there: it cannot aim others at anyone."""
        if source == home:
            member.address, member.translated = home, None
        elif home != member.address and self._reverify_budget.take(1, now=now):
            self._send_hello(member, now=now, to=home)

    def _make_hello(self, challenge: int, response: int) -> Hello:
        me = self.local_hello
        return Hello(me.incarnation, me.host, me.port, me.data_address, challenge, response)

    def _challenge(self, member: Member, *, now: float) -> int:
        if not member.challenge or now > member.challenge_created_at + _CHALLENGE_TTL_S / 2:
            member.challenge, member.challenge_created_at = self._core.rng.getrandbits(64) | 1, now
        member.challenge_sent_at = now
        return member.challenge

    def _send_hello(self, member: Member, *, now: float, to: Address | None = None) -> None:
        self._outbox.send(member, self._make_hello(self._challenge(member, now=now), 0), to=to)

    def _send_due_hellos(self, now: float) -> None:
        missing = [m for m in self._core.members.not_live() if m.state is not MemberState.LEFT]
        due = [member for member in missing if now >= member.retry_at]
        if len(due) > _HELLOS_PER_TICK_MAX:
            due = self._core.rng.sample(due, _HELLOS_PER_TICK_MAX)
        first, longest = self._core.config.retry_s
        for member in due:
            pause_s = max(first, 2 * member.retry_s)
            member.retry_s = min(longest, _RETRY_EACH_S * len(missing), pause_s)
            member.retry_at = now + member.retry_s * self._core.rng.uniform(0.5, 1.5)
            self._send_hello(member, now=now)
            if member.retry_s > _RELAY_AFTER_S:
                self.send_via_relays(member, 0, repeat(self._make_hello(member.challenge, 0)))
        if missing:
            soonest = min(member.retry_at for member in missing)
            self._timer = self._core.timers.at(max(soonest, now + _TICK_S), self._send_due_hellos)
