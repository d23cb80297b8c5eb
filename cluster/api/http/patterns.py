r"""Regular expressions of clients, as far as people use them in filters (pure).

Docker takes Go's, which are matched in linear time. Python's are not: a short one from a stranger
could keep a daemon busy for ever. So this follows all ways to read a text at once, one character
after the other (K. Thompson, "Regular Expression Search Algorithm", 1968).

Offered: characters, `.`, classes, `\d` `\w` `\s`, groups, `|`, `*` `+` `?` `{n,m}`, `^` and `$`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from cluster.model.errors import InvalidArgumentError

STATES_MAX = 300
"""A pattern's, and so the work for each character of a text."""
_DEPTH_MAX = 20
"""Groups in groups."""
_ATOM = re.compile(r"(?s)\[\^?\]?(?:\\.|[^\]\\])*\]|\\[dwsDWS]|\\[^a-zA-Z0-9]|[^\\\[()|*+?{]")
"""What stands for one character, or for one end of the text."""
_REPEAT = re.compile(r"(?:([*+?])|\{(\d{1,3})(,?)(\d{0,3})\})\??")
_GROUP = re.compile(r"\((?:\?:)?(?!\?)")

_Fragment = Callable[[int], int]
"""Puts a part of the pattern before a state; returns the state that it begins with."""


@dataclass(frozen=True, slots=True)
class _State:
    """Goes on at once to each of `following`, or with `next` after a character that fits."""

    following: tuple[int, ...] = ()
    end: str = ""
    """`^` or `$`: goes on only there."""
    character: re.Pattern[str] | None = None
    next: int = 0


class Pattern:
    """A compiled regular expression."""

    def __init__(self, text: str) -> None:
        """Raise Invalid for what is no regular expression, is not offered, or is too large."""
        self._text = text
        self._at = 0
        self._states = [_State()]  # the first one: all has matched
        whole = self._alternatives(0)
        if self._at < len(text):
            raise self._refusal()
        self._start = whole(0)

    def matches(self, text: str) -> bool:
        """Return whether a part of `text` matches."""
        reached: set[int] = set()
        for position in range(len(text) + 1):
            ends = ("^" if position == 0 else "") + ("$" if position == len(text) else "")
            reached = self._closure([*reached, self._start], ends)
            if 0 in reached:
                return True
            states = [self._states[it] for it in reached]
            reached = {
                state.next
                for state in states
                if state.character and state.character.fullmatch(text, position, position + 1)
            }
        return False

    def _closure(self, found: Iterable[int], ends: str) -> set[int]:
        """Return the states that are reached without a further character."""
        waiting, reached = list(found), set[int]()
        while waiting:
            number = waiting.pop()
            if number not in reached:
                reached.add(number)
                state = self._states[number]
                waiting += state.following if state.end in ends else ()
        return reached

    def _add(self, state: _State) -> int:
        if len(self._states) >= STATES_MAX:
            raise InvalidArgumentError(
                f"invalid regular expression {self._text[:80]!r}: it is too large"
            )
        self._states.append(state)
        return len(self._states) - 1

    def _refusal(self) -> InvalidArgumentError:
        rest = self._text[self._at :][:10]
        return InvalidArgumentError(
            f"invalid regular expression {self._text[:80]!r}: {rest!r} is not understood"
        )

    def _alternatives(self, depth: int) -> _Fragment:
        found = [self._sequence(depth)]
        while self._text.startswith("|", self._at):
            self._at += 1
            found.append(self._sequence(depth))
        if len(found) == 1:
            return found[0]
        return lambda following: self._add(_State(tuple(it(following) for it in found)))

    def _sequence(self, depth: int) -> _Fragment:
        parts: list[_Fragment] = []
        while self._at < len(self._text) and self._text[self._at] not in "|)":
            parts.append(self._repeated(self._part(depth)))

        def before(following: int) -> int:
            for part in reversed(parts):
                following = part(following)
            return following

        return before

    def _part(self, depth: int) -> _Fragment:
        """Read a group, or what stands for one character."""
        if group := _GROUP.match(self._text, self._at):
            self._at = group.end()
            inner = self._alternatives(depth + 1) if depth < _DEPTH_MAX else None
            if inner is None or not self._text.startswith(")", self._at):
                raise self._refusal()
            self._at += 1
            return inner
        atom = _ATOM.match(self._text, self._at)
        if atom is None or "[:" in atom[0]:
            raise self._refusal()
        if atom[0] in "^$":
            self._at = atom.end()
            return lambda following: self._add(_State((following,), end=atom[0]))
        character = self._character(atom[0])
        self._at = atom.end()
        return lambda following: self._add(_State(character=character, next=following))

    def _character(self, atom: str) -> re.Pattern[str]:
        if atom.startswith("["):  # Python may read sets of sets one day
            atom = "[" + re.sub(r"([\[&~|])", r"\\\1", atom[1:])
        try:
            return re.compile(atom if len(atom) > 1 or atom == "." else re.escape(atom), re.ASCII)
        except re.error:
            raise self._refusal() from None

    def _repeated(self, part: _Fragment) -> _Fragment:
        repeat = _REPEAT.match(self._text, self._at)
        if repeat is None:
            return part
        self._at = repeat.end()
        sign, least, comma, most = repeat.groups()
        if sign:
            count_min, count_max = int(sign == "+"), 1 if sign == "?" else None
        else:
            count_min = int(least)
            count_max = int(most) if most else None if comma else count_min
        return lambda following: self._times(part, count_min, count_max, following)

    def _times(self, part: _Fragment, least: int, most: int | None, following: int) -> int:
        if most is None:
            loop = self._add(_State())
            self._states[loop] = _State((part(loop), following))
            entry = loop
        else:
            entry = following
            for _ in range(most - least):
                entry = self._add(_State((part(entry), following)))
        for _ in range(least):
            before, entry = entry, part(entry)
            if entry == before:  # an empty part; groups of them could be repeated without end
                break
        return entry
