"""Every command that a message recommends exists and has the options that the message uses."""

from __future__ import annotations

import ast
import re
import subprocess
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

import click
import pytest

import cluster
import dataplane
from cluster.cli.main import main
from tests.prerequisites import DOCKER, requires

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


def advice() -> list[str]:
    """Return the commands in all messages."""
    modules = (path for root in ROOTS for path in root.rglob("*.py"))
    return sorted({found for path in modules for t in texts(path) for found in QUOTED.findall(t)})


ADVICE = advice()


def options(words: list[str]) -> list[str]:
    return [word for word in words if word.startswith("--")]


@pytest.mark.parametrize("command", [each for each in ADVICE if each.startswith("hivewire")])
def test_recommended_hivewire_command_exists(command: str) -> None:
    found: click.Command = main
    words = command.split()[1:]
    context = click.Context(main)
    while isinstance(found, click.Group) and words and not words[0].startswith("X"):
        following = found.get_command(context, words.pop(0))
        assert following is not None, command
        found = following
    known = {name for parameter in found.get_params(context) for name in parameter.opts}
    assert known.issuperset(options(words)), command


@requires(DOCKER)
@pytest.mark.parametrize("command", [each for each in ADVICE if each.startswith("docker")])
def test_recommended_docker_command_exists(command: str) -> None:
    verbs = list(takewhile(re.compile("[a-z]+").fullmatch, command.split()))
    shown = subprocess.run([*verbs, "--help"], capture_output=True, text=True, check=False)
    assert f"Usage:  {' '.join(verbs)}" in shown.stdout, command
    assert all(option in shown.stdout for option in options(command.split())), command


def test_scan_finds_known_recommendations() -> None:
    assert {"docker node demote", "hivewire swarm init --encrypt"} <= set(ADVICE)
