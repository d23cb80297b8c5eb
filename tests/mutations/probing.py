"""Derives the probes of which a run must reach one, or a mutation cannot change that run."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Sequence
from typing import cast

from tests.simulation.simulator.probes import Probe, span_of

_Site = tuple[ast.stmt | ast.expr, bool | None]
"""A statement and None, or a condition and the truth value that the mutation changes."""


def probes_for(name: str, file: str, original: str, mutated: str) -> list[Probe]:
    """Return probes for the original source.

    A forced condition or a dropped operand counts only if it has the other truth value. Any other
    change counts if its statement runs.
    """
    old = ast.parse(original)
    sites = _compare_blocks(old.body, ast.parse(mutated).body)
    return [Probe(name, file, span_of(node), outcome) for node, outcome in sites]


def _compare_blocks(old: Sequence[ast.stmt], new: Sequence[ast.stmt]) -> Iterator[_Site]:
    if len(old) == len(new):
        for before, after in zip(old, new, strict=True):
            yield from _compare(before, after, before)
    else:  # no later statement of a block runs without the first one that differs
        pairs = zip(old, new, strict=False)
        first = next((a for a, b in pairs if not _is_same(a, b)), old[min(len(old) - 1, len(new))])
        yield first, None


def _compare(old: object, new: object, statement: ast.stmt) -> Iterator[_Site]:
    if _is_same(old, new):
        return
    if condition := _changed_condition(old, new):
        yield condition
    elif isinstance(old, ast.AST) and type(old) is type(new):
        for field, value in ast.iter_fields(old):
            yield from _compare(value, getattr(new, field), statement)
    elif isinstance(old, list) and isinstance(new, list):
        yield from _compare_lists(cast("list[object]", old), cast("list[object]", new), statement)
    else:
        yield statement, None


def _compare_lists(old: list[object], new: list[object], statement: ast.stmt) -> Iterator[_Site]:
    if old and isinstance(old[0], ast.stmt):
        yield from _compare_blocks(cast("list[ast.stmt]", old), cast("list[ast.stmt]", new))
    elif len(old) == len(new):
        for before, after in zip(old, new, strict=True):
            yield from _compare(before, after, statement)
    else:
        yield statement, None


def _changed_condition(old: object, new: object) -> _Site | None:
    is_forced = isinstance(new, ast.Constant) and isinstance(new.value, bool)
    if is_forced and isinstance(old, ast.expr):
        return old, not cast("ast.Constant", new).value
    if isinstance(old, ast.BoolOp):
        for operand in old.values:
            rest = [it for it in old.values if it is not operand]
            if _is_same(rest[0] if len(rest) == 1 else ast.BoolOp(old.op, rest), new):
                return operand, isinstance(old.op, ast.Or)
    return None


def _is_same(old: object, new: object) -> bool:
    if isinstance(old, ast.AST) and isinstance(new, ast.AST):
        return ast.dump(old) == ast.dump(new)
    return old == new
