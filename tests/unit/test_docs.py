"""The manual cites only paths and names that exist, is wrapped, and has its promises tested.

A promise is a table row that starts with its ID, in one of `PROMISE_PAGES`. A test or a module
names the promise that it checks with the marker `promise`, whose argument is a literal ID.
"""

import ast
import re
from collections import Counter
from functools import cache
from pathlib import Path

from tests.support.previous_release import CHECKOUT

COLUMNS_MAX = 100
PAGES = sorted(
    path
    for path in (CHECKOUT / "README.md", *CHECKOUT.glob("docs/**/*.md"))
    if "_build" not in path.relative_to(CHECKOUT).parts
)
PROMISE_PAGES = (CHECKOUT / "docs/reference/guarantees.md", CHECKOUT / "docs/security/defenses.md")
CONTRIBUTOR_PAGES = (CHECKOUT / "docs/development", CHECKOUT / "docs/CONTRIBUTING.md")

PROMISE = re.compile(r"^\| `([a-z0-9-]+)` \|", re.MULTILINE)
PROMISE_MARKER = re.compile(r"\bmark\.promise\(\s*(.*?),?\s*\)", re.DOTALL)
TEST_NAME = re.compile(r"(?<![\w/.-])test_\w+(?:\.py)?")
PATH = re.compile(
    r"(?<![\w/.~-])(?:\./)?((?:cluster|gossip|dataplane|tests|bench|deploy|docs|\.ci)/[\w/.*-]*)"
)
DOTTED_NAME = re.compile(r"(?:`|-m )((?:cluster|gossip|dataplane|tests|bench|deploy)(?:\.\w+)+)")
PRIVATE_NAME = re.compile(r"_(?<!\w_)\w+")
COMPOSE_DEPLOY_KEY = re.compile(
    r"deploy\.(endpoint_mode|labels|mode|placement|replicas|resources|restart_policy"
    r"|rollback_config|update_config)\b"
)
"""Keys of a Compose file, which look like names in the `deploy` package."""
GENERATED_PATHS = ("docs/_build",)
NOT_PYTHON_NAMES = {"gossip.secret", "cluster.tar.gz"}
"""File names that look like dotted Python names."""
BAD_NAME_EXAMPLES = {"test_disconnect"}
"""Test names that the style guide advises against."""
LINK = re.compile(r"\]\(\S+\)|https?://\S+")


@cache
def known_tests() -> set[str]:
    """Return the names of all test functions and test files."""
    names: set[str] = set()
    for path in CHECKOUT.glob("tests/**/test_*.py"):
        names |= {path.name, *re.findall(r"\bdef (test_\w+)", path.read_text())}
    return names


@cache
def private_names() -> set[str]:
    """Return the words with a leading underscore in the sources of the product and the tests."""
    packages = ("cluster", "gossip", "dataplane", "tests")
    paths = (path for package in packages for path in (CHECKOUT / package).rglob("*.py"))
    return {word for path in paths for word in PRIVATE_NAME.findall(path.read_text())}


def missing_tests(text: str) -> set[str]:
    return set(TEST_NAME.findall(text)) - known_tests() - BAD_NAME_EXAMPLES


def cited_tests(text: str) -> set[str]:
    """Return the test functions and test files that a text names."""
    files = {path for path in PATH.findall(text) if re.match(r"tests/(.*/)?test_", path)}
    return set(TEST_NAME.findall(text)) | files


def promises() -> list[str]:
    return [it for page in PROMISE_PAGES for it in PROMISE.findall(page.read_text())]


@cache
def marked_promises() -> dict[str, Path]:
    """Return the argument of each `promise` marker, and a file that has it."""
    return {
        argument.strip('"'): path.relative_to(CHECKOUT)
        for path in CHECKOUT.glob("tests/**/test_*.py")
        for argument in PROMISE_MARKER.findall(path.read_text())
    }


def missing_paths(text: str) -> set[str]:
    cited = {path.rstrip("./") for path in PATH.findall(text)}
    return {
        path
        for path in cited
        if not path.startswith(GENERATED_PATHS) and not any(CHECKOUT.glob(path))
    }


@cache
def defined_names(module: Path) -> set[str]:
    """Return the classes, functions and variables that a module defines, at any depth."""
    names = set()
    for node in ast.walk(ast.parse(module.read_text())):
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            names.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.add(node.id)
    return names


def is_defined(name: str) -> bool:
    """Return whether a dotted name is a package, a module or a definition in a module."""
    path, parts = CHECKOUT, name.split(".")
    while parts and any((path / parts[0]).glob("*.py")):
        path /= parts.pop(0)
    if not parts:
        return True
    module = path / f"{parts[0]}.py"
    return module.exists() and set(parts[1:]) <= defined_names(module)


def missing_names(text: str) -> set[str]:
    cited = set(DOTTED_NAME.findall(text)) - NOT_PYTHON_NAMES
    return {name for name in cited if not COMPOSE_DEPLOY_KEY.match(name) and not is_defined(name)}


def long_lines(text: str) -> list[int]:
    """Return the numbers of overlong lines, except for code, tables and lines with a long link."""
    found: list[int] = []
    fence = ""
    for number, line in enumerate(text.splitlines(), start=1):
        content = line.strip()
        if fence:
            fence = "" if content == fence else fence
        elif opening := re.match(r"`{3,}", content):
            fence = opening[0]
        elif not content.startswith("|") and len(LINK.sub("", line)) > COLUMNS_MAX:
            found.append(number)
    return found


def missing_private_names(text: str) -> set[str]:
    return set(re.findall(r"`(_[A-Za-z]\w+)`", text)) - private_names()


def assert_no_page_has(find, pages=PAGES) -> None:
    found = {page.relative_to(CHECKOUT): find(page.read_text()) for page in pages}
    lines = [f"{page}: {sorted(items)}" for page, items in found.items() if items]
    assert not lines, "\n".join(lines)


def test_cited_tests_exist() -> None:
    assert_no_page_has(missing_tests)


def test_only_pages_for_contributors_cite_tests() -> None:
    pages = [page for page in PAGES if not any(map(page.is_relative_to, CONTRIBUTOR_PAGES))]
    assert_no_page_has(cited_tests, pages)


def test_promise_ids_are_unique() -> None:
    assert [it for it, count in Counter(promises()).items() if count > 1] == []


def test_every_promise_has_a_test() -> None:
    assert [it for it in promises() if it not in marked_promises()] == []


def test_every_marker_names_a_promise() -> None:
    known = set(promises())
    assert marked_promises()
    assert {it: path for it, path in marked_promises().items() if it not in known} == {}


def test_cited_paths_exist() -> None:
    assert_no_page_has(missing_paths)


def test_cited_python_names_exist() -> None:
    assert_no_page_has(missing_names)


def test_cited_private_names_exist() -> None:
    assert_no_page_has(missing_private_names)


def test_prose_is_wrapped() -> None:
    assert_no_page_has(long_lines)


def test_only_stale_citations_are_reported() -> None:
    text = """
        `test_prose_is_wrapped`, `test_docs.py`, `test_gone`, `test_gone.py`
        `tests/unit/`, `tests/simulation/protocols/test_raft_*.py`,
        `cluster/gone.py`, `/opt/cluster/other`
        `cluster.model`, `cluster.model.version.VERSION`, `deploy.replicas`
        `cluster.gone`, `cluster.model.version.GONE`
    """
    assert missing_tests(text) == {"test_gone", "test_gone.py"}
    assert missing_paths(text) == {"cluster/gone.py"}
    assert missing_names(text) == {"cluster.gone", "cluster.model.version.GONE"}
    assert missing_private_names(f"`_Rewriter`, `_{'Gone'}`") == {"_" + "Gone"}


def test_functions_and_files_count_as_cited_tests() -> None:
    text = "`test_a`, `tests/unit/test_b.py`, `tests/formats/`, `make test-browser`, `latest_c`"
    assert cited_tests(text) == {"test_a", "tests/unit/test_b.py"}


def test_only_prose_counts_as_overlong() -> None:
    long = "x" * (COLUMNS_MAX + 1)
    lines = ["x" * COLUMNS_MAX, f"| {long} |", "```sh", long, "```", f"[a]({long})", long]
    assert long_lines("\n".join(lines)) == [7]
