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
from gossip.messages import Address, Hello, Message, State
from gossip.outbox import Outbox
from gossip.timers import TokenBucket

_VALID_S = 10.0
"""An answer that was kept back for longer proves nothing."""
_ON_ITS_WAY_S = 0.02
"""A question that was asked so lately is not repeated when its member asks something itself."""
_ALONE_S = 0.5
"""After so long without an answer helpers are asked to pass greetings on."""
_TICK_S = 0.02
_RETRY_EACH_S = 5.0
"""So often one of the missing is greeted at least: a partition may have healed."""
_AT_ONCE = 64
"""Members that are greeted in one tick: a thousand take a third of a second."""
_AGAIN_S = 0.1
"""Between two greetings because of what others say."""
_HINTS_PER_S = 200.0
_HINTS_BURST = 1000.0


class Handshakes:
    """One node's introductions."""

    def __init__(
        self, core: Core, outbox: Outbox, on_met: Callable[[Member, Hello, bytes, float], None]
    ) -> None:
        """`on_met`: called with a member, its answer and the salt of its packets."""
        self._core, self._outbox, self._on_met = core, outbox, on_met
        self.me = Hello(core.life, "127.0.0.1", 1, "127.0.0.1", 0, 0)
        """What this node says of itself."""
        self.ask_helpers: Callable[[Member, int, Iterable[Message]], object]
        """`Prober.ask_helpers`: perhaps others reach whom this node does not."""
        self._hints = TokenBucket(rate=_HINTS_PER_S, most=_HINTS_BURST)
        self._timer = 0

    def greet_soon(self, *, now: float) -> None:
        """Greet whoever is listed and not up, as soon as its turn comes."""
        self._core.timers.cancel(self._timer)
        self._timer = self._core.timers.at(now, self._greet_due)

    def hint(self, member: Member, *, now: float, to: Address | None = None) -> None:
        """Ask a member itself: somebody says that it is up, or in another life, perhaps at `to`."""
        if now >= member.asked_at + _AGAIN_S and self._hints.take(1, now=now):
            self._greet(member, now=now, to=to)

    def take(self, hello: Hello, member: Member, salt: bytes, source: Address, now: float) -> None:
        """Take a member's introduction."""
        is_answer = hello.answer and hello.answer == member.question
        if is_answer and now <= member.drawn_at + _VALID_S:
            member.question = 0
            self._on_met(member, hello, salt, now)
            self._core.members.note_source(member, source)
        if member.salt == salt:
            self._learn_address(member, (hello.host, hello.port), source, now=now)
        if hello.question and self._outbox.may_answer(member, now=now):
            is_asked = source == member.reached_at and now < member.asked_at + _ON_ITS_WAY_S
            is_known = member.is_live and member.salt == salt
            question = 0 if is_known or is_asked else self._question(member, now=now)
            self._outbox.send(member, self._say(question, hello.question), to=source)

    def _learn_address(self, member: Member, home: Address, source: Address, *, now: float) -> None:
        """Take a member's new address once it speaks from there: it cannot aim others at anyone."""
        if source == home:
            member.address, member.translated = home, None
        elif home != member.address and self._hints.take(1, now=now):
            self._greet(member, now=now, to=home)

    def _say(self, question: int, answer: int) -> Hello:
        me = self.me
        return Hello(me.life, me.host, me.port, me.data_address, question, answer)

    def _question(self, member: Member, *, now: float) -> int:
        if not member.question or now > member.drawn_at + _VALID_S / 2:
            member.question, member.drawn_at = self._core.rng.getrandbits(64) | 1, now
        member.asked_at = now
        return member.question

    def _greet(self, member: Member, *, now: float, to: Address | None = None) -> None:
        self._outbox.send(member, self._say(self._question(member, now=now), 0), to=to)

    def _greet_due(self, now: float) -> None:
        missing = [m for m in self._core.members.gone() if m.state is not State.LEFT]
        due = [member for member in missing if now >= member.retry_at]
        if len(due) > _AT_ONCE:
            due = self._core.rng.sample(due, _AT_ONCE)
        first, longest = self._core.config.retry_s
        for member in due:
            pause_s = max(first, 2 * member.retry_s)
            member.retry_s = min(longest, _RETRY_EACH_S * len(missing), pause_s)
            member.retry_at = now + member.retry_s * self._core.rng.uniform(0.5, 1.5)
            self._greet(member, now=now)
            if member.retry_s > _ALONE_S:
                self.ask_helpers(member, 0, repeat(self._say(member.question, 0)))
        if missing:
            soonest = min(member.retry_at for member in missing)
            self._timer = self._core.timers.at(max(soonest, now + _TICK_S), self._greet_due)
