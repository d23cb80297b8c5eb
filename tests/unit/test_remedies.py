"""Each remedy has a test that follows it. See "Test a remedy" in `docs/development/testing.md`."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from cluster.model.node import Severity
from cluster.model.problems import KINDS, REMEDIES

ROOT = Path(__file__).parents[2]
UNTESTABLE = {
    "doctor/apparmor": "it needs a VM, where `apparmor_checks` tests it without a daemon",
    "doctor/neighbors": "all namespaces share the table and its limit with the test's host",
}
"""The names that no test has in its marker, each with the reason."""
_MARKER = re.compile(r"^@pytest\.mark\.remedy\(([^)]*)\)", re.MULTILINE)


def step_names() -> Iterator[str]:
    """Yield the names of the steps of `network diagnose`."""
    for path in (ROOT / "cluster/api/diagnose").rglob("*.py"):
        source = path.read_text()
        if re.search(r"\bStep\(", source):
            for node in ast.walk(ast.parse(source)):
                for place in _places_of_a_name(node):
                    yield from re.findall(r"'([a-z][a-z0-9-]*)'", ast.unparse(place))


def _places_of_a_name(node: ast.AST) -> list[ast.expr]:
    match node:
        case ast.Call(func=ast.Name(id="Step")):
            return node.args[:2]
        case ast.Assign(targets=[ast.Name(id="check")]):
            return [node.value]
        case _:
            return []


def test_no_remedy_starts_a_second_daemon() -> None:
    """The package's daemon is already running. See `cluster.model.daemon_remedies`."""
    advice = re.compile(r"`hivewire daemon --|[Ss]tart [^.]*`hivewire daemon")
    for path in (ROOT / "cluster").rglob("*.py"):
        if "`hivewire daemon" in (source := path.read_text()):
            nodes = list(ast.walk(ast.parse(source)))
            docstrings = {it.value for it in nodes if isinstance(it, ast.Expr)}
            messages = (it for it in nodes if isinstance(it, ast.Constant) and it not in docstrings)
            assert not [it.lineno for it in messages if advice.search(str(it.value))], path


def test_every_remedy_is_followed_by_a_test_or_listed_as_untestable() -> None:
    """This also fails for a name that no longer exists, or that `step_names` no longer finds."""
    failures = (kind for kind in KINDS.values() if kind.severity is not Severity.OK)
    existing = {
        *(f"doctor/{kind.check}" if kind.check else str(kind.code) for kind in failures),
        *(f"reason/{reason}" for reason in REMEDIES),
        *(f"diagnose/{step}" for step in step_names()),
    }
    tested: set[str] = set()
    for path in (ROOT / "tests").rglob("test_*.py"):  # collecting them would take much longer
        for arguments in _MARKER.findall(path.read_text()):
            tested.update(ast.literal_eval(f"[{arguments}]"))

    assert sorted(existing - tested) == sorted(UNTESTABLE)
    assert sorted(tested - existing) == []
