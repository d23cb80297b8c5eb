"""Finds the commands that the product's messages recommend, and checks that they exist."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import click

import cluster
import dataplane
from cluster.cli.main import main

ROOTS = [Path(package.__file__ or "").parent for package in (cluster, dataplane)]
QUOTED = re.compile(r"""["`'](?:echo \S+ \| )?((?:docker|hivewire) [a-z][^"`']*)["`']""")


def texts(path: Path) -> Iterator[str]:
    """Yield a module's strings except docstrings, with `X` for each f-string placeholder."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    silent = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            silent |= {id(value) for value in node.values}
            parts = (v.value if isinstance(v, ast.Constant) else "X" for v in node.values)
            yield "".join(map(str, parts))
    for node in nodes:
        value = node.value if isinstance(node, ast.Constant) else None
        if isinstance(value, str) and id(node) not in silent:
            yield value


@cache
def source_strings() -> list[str]:
    """Return the product's string literals. This takes seconds, so collection must not call it."""
    return [text for root in ROOTS for path in root.rglob("*.py") for text in texts(path)]


def options(words: list[str]) -> list[str]:
    return [word for word in words if word.startswith("--")]


def assert_hivewire_command_exists(command: str) -> None:
    found: click.Command = main
    words = command.split()[1:]
    context = click.Context(main)
    while isinstance(found, click.Group) and words and not words[0].startswith("X"):
        following = found.get_command(context, words.pop(0))
        assert following is not None, command
        found = following
    known = {name for parameter in found.get_params(context) for name in parameter.opts}
    assert known.issuperset(options(words)), command
