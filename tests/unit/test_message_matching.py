"""No code decides by the wording of a message, apart from the reviewed exceptions.

The search is a heuristic. It finds comparisons with a phrase, and searches in a value that is named
like a message. It misses computed phrases, and single words in a value with another name.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
EXCEPTIONS = {
    # The messages of other programs and libraries, where they are called.
    "cluster.client.compose.tree": "read",
    "cluster.client.stack.images.logins": "_ask_helper",
    "cluster.images.transfer.archive": "_explain",
    "cluster.formats.images.tar_file": "_archive_errors",
    "cluster.runtime.shim.bundle": "_translated",
    "cluster.volumes.store": "_mounted",
    "dataplane.kernel.host.input_rules": "_nft_chains",
    "dataplane.kernel.rules.rule_writer": "_write",
    # Status messages that are codes in the format (see `formats/test_frozen_texts.py`).
    "cluster.agent.tasks.local_task": "has_completed",
    "cluster.control.liveness": "_is_cut_off _message _should_delete decide",
    "cluster.control.problem_rules.nodes": "_liveness_problems",
    "cluster.model.task": (
        "is_failed_start is_interruption is_not_listening is_power_loss is_restarting is_stopping "
        "is_unhealthy"
    ),
    # Only avoids printing Docker's gRPC prefix twice.
    "cluster.api.http.errors": "message_of",
}
"""The functions that may match text, by module."""
_SEARCHES = ("startswith", "endswith", "search", "match", "fullmatch", "findall")
_PHRASE = re.compile(r"[a-z]{2}:? [a-z]{2}")
_CONSTANT = re.compile(r'^(\w+) = \(?\s*"(.*)"$', re.MULTILINE)
_MESSAGE = re.compile(
    r"(\b(error|warning|failure)|\.message|\.cause|error\.reason|str\(error\)"
    r"|\b(Err|Error|Message|Text|Cause)'[])])(\.lower\(\))?$"
)


def _is_text_match(node: ast.AST, constants: dict[str, str]) -> bool:
    match node:
        case ast.Compare(left, [ast.In() | ast.NotIn(), *_], [right]):
            operands, searched = [left, *getattr(right, "elts", ())], [right]
        case ast.Compare(left, [ast.Eq() | ast.NotEq()], [right]):
            operands, searched = [left, right], []
        case ast.Call(ast.Attribute(value, method), arguments) if method in _SEARCHES:
            operands = searched = [value, *arguments]
        case _:
            return False
    texts = [it.value for it in operands if isinstance(it, ast.Constant)]
    texts += [constants.get(it.id) for it in operands if isinstance(it, ast.Name)]
    words = [it for it in texts if isinstance(it, str) and it]
    suspects = [*operands, *searched] if words else searched
    has_phrase = any(map(_PHRASE.search, words))
    return has_phrase or any(_MESSAGE.search(ast.unparse(it)) for it in suspects)


def _matching_functions(tree: ast.Module, constants: dict[str, str]) -> Iterator[str]:
    for outer in tree.body:
        for statement in outer.body if isinstance(outer, ast.ClassDef) else [outer]:
            if any(_is_text_match(node, constants) for node in ast.walk(statement)):
                yield getattr(statement, "name", "<module>")


def test_only_reviewed_functions_match_text() -> None:
    packages = ("cluster", "dataplane", "gossip")
    paths = sorted(path for package in packages for path in (ROOT / package).rglob("*.py"))
    sources = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts): path.read_text()
        for path in paths
        if "node_modules" not in path.parts
    }
    found: dict[str, str] = {}
    strings = {module: dict(_CONSTANT.findall(source)) for module, source in sources.items()}
    for module, source in sources.items():
        tree = ast.parse(source)
        constants = dict(strings[module])
        for statement in tree.body:
            if isinstance(statement, ast.ImportFrom) and statement.module in strings:
                theirs = strings[statement.module]
                constants |= {it.name: theirs.get(it.name, "") for it in statement.names}
        if names := sorted(_matching_functions(tree, constants)):
            found[module] = " ".join(names)
    assert found == EXCEPTIONS, "set a code where the cause is known, and decide by that code"


@pytest.mark.parametrize(
    "source",
    [
        "'missing' in str(error)",
        "status.message == 'starting'",
        "PATTERN.search(status.error)",
        "it.endswith(WARNING)",
        "reason not in ('', WARNING)",
        "word in task.text('Status.Err')",
    ],
)
def test_search_finds_each_form_of_matching(source: str) -> None:
    assert list(_matching_functions(ast.parse(source), {"WARNING": "is stopped"}))
