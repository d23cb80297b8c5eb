"""No class of the agent or the kernel driver holds so much state that it has several jobs."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("cluster/agent", "dataplane/kernel")
ATTRIBUTES_MAX = 25
STRICTER_LIMITS = {"KernelDriver": 20, "PlanLoop": 20, "TaskManager": 20}


def classes() -> Iterator[ast.ClassDef]:
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            for node in ast.parse(path.read_text()).body:
                if isinstance(node, ast.ClassDef):
                    yield node


def attributes(definition: ast.ClassDef) -> set[str]:
    """Return the fields that a class declares, and the attributes that its methods assign."""
    names = {ast.unparse(it.target) for it in definition.body if isinstance(it, ast.AnnAssign)}
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                names.add(node.attr)
            case _:
                pass
    return names


def test_classes_have_few_attributes() -> None:
    counts = [(definition.name, len(attributes(definition))) for definition in classes()]
    assert {name for name, count in counts if count} >= set(STRICTER_LIMITS)
    too_large = {
        name: count for name, count in counts if count > STRICTER_LIMITS.get(name, ATTRIBUTES_MAX)
    }
    assert not too_large, "extract a class that has one purpose and a stated invariant"
