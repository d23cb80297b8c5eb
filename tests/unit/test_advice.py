"""Every command that a message recommends exists and has the options that the message uses."""

from __future__ import annotations

import ast
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from itertools import takewhile
from pathlib import Path

import click

import cluster
import dataplane
from cluster.cli.main import main
from tests.support.prerequisites import DOCKER, requires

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


def advice(program: str) -> list[str]:
    """Return the commands of `program` in all messages."""
    quoted = (found for text in source_strings() for found in QUOTED.findall(text))
    commands = {command for it in quoted for command in it.split(" && ")}
    return sorted(command for command in commands if command.startswith(program))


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


def test_recommended_hivewire_commands_exist() -> None:
    for command in advice("hivewire"):
        assert_hivewire_command_exists(command)


@requires(DOCKER)
def test_recommended_docker_commands_exist() -> None:
    for command in advice("docker"):
        verbs = list(takewhile(re.compile("[a-z]+").fullmatch, command.split()))
        shown = subprocess.run([*verbs, "--help"], capture_output=True, text=True, check=False)
        assert f"Usage:  {' '.join(verbs)}" in shown.stdout, command
        assert all(option in shown.stdout for option in options(command.split())), command


def test_scan_finds_known_recommendations() -> None:
    assert "docker node demote" in advice("docker")
    assert "hivewire swarm init --encrypt" in advice("hivewire")
