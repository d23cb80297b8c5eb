"""Selects the tests of changed files, for `make check`.

A changed file selects the tests of every rule that applies to it:

1. `cluster/NAME/`, `cluster/client/NAME/` and `dataplane/NAME/` select their directory in
   `tests/unit/`.
2. Each row of `TABLE` adds its tests.
3. A test file selects itself, and a helper selects its importers.
4. A deleted test file selects the checks of the citations of tests.

If none applies, it selects the nearest directory above it that has tests. Outside `tests/`, that is
all of them. A data file in `tests/` also selects the importers of the modules beside it that
name it. A module of the product also selects the unit tests that import it, unless they are many.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from tests.runner.files import PACKAGES, find_tests, matches, matching
from tests.runner.importers import HELPER_DIRECTORIES, Importers

_UNIT = "tests/unit"
_PROTOCOLS = "tests/simulation/protocols"
_VERSION_TESTS = f"{_UNIT}/formats/test_schema.py"
_MANUAL_TESTS = (
    f"{_UNIT}/runner/test_required_suites.py",
    f"{_UNIT}/test_docs.py",
    f"{_UNIT}/test_troubleshooting.py",
)
_CLIENT = f"{_UNIT}/client"
_COMMAND_TESTS = (f"{_UNIT}/cli", f"{_CLIENT}/commands", f"{_CLIENT}/test_*")
_CLIENT_TESTS = (
    *_COMMAND_TESTS,
    f"{_CLIENT}/service_options",
    f"{_CLIENT}/stack",
    f"{_CLIENT}/terminal",
)
TABLE = {
    "cluster/api": _CLIENT_TESTS,
    "cluster/cli": _CLIENT_TESTS,
    "cluster/client/commands": _CLIENT_TESTS,
    "cluster/client/compose": (f"{_CLIENT}/stack",),
    "cluster/client/connection": _CLIENT_TESTS,
    "cluster/client/guests": _COMMAND_TESTS,
    "cluster/client/provision": _COMMAND_TESTS,
    "cluster/client/service_options": _COMMAND_TESTS,
    "cluster/client/stack": (*_COMMAND_TESTS, f"{_CLIENT}/compose"),
    "cluster/client/terminal": _CLIENT_TESTS,
    "cluster/formats/engine_api": (f"{_UNIT}/api", *_CLIENT_TESTS),
    "cluster/formats/images": (f"{_UNIT}/images", f"{_CLIENT}/stack/images"),
    "cluster/formats/local_cluster.py": (f"{_UNIT}/local",),
    "cluster/formats/pki": (f"{_UNIT}/ca", f"{_UNIT}/dispatch"),
    "cluster/formats/releases": (f"{_CLIENT}/stack",),
    "cluster/formats/volumes": (f"{_UNIT}/volumes",),
    "cluster/ca": (f"{_UNIT}/dispatch",),
    "cluster/consensus": (f"{_PROTOCOLS}/test_raft_*",),
    "cluster/migrations": (
        f"{_UNIT}/formats",
        f"{_UNIT}/node/manager/test_migration.py",
        f"{_UNIT}/state",
        f"{_UNIT}/volumes/test_image_volumes.py",
    ),
    "cluster/model": (f"{_UNIT}/control", f"{_UNIT}/formats", f"{_UNIT}/test_service_fields.py"),
    "cluster/state": (f"{_UNIT}/control", f"{_UNIT}/store"),
    "dataplane/floating": ("tests/netns/test_floating.py", f"{_PROTOCOLS}/test_floating.py"),
    "dataplane/kernel": ("tests/netns",),
    "dataplane/wireguard": ("tests/netns",),
    "gossip": (f"{_UNIT}/gossip", f"{_PROTOCOLS}/test_gossip_*"),
    "README.md": (*_MANUAL_TESTS, f"{_UNIT}/test_benchmark_results.py", "tests/e2e/test_manual.py"),
    "CHANGELOG.md": (_VERSION_TESTS,),
    "docs": _MANUAL_TESTS,
    "docs/tutorial.md": ("tests/e2e/test_manual.py",),
    "docs/guides/releases.md": ("tests/e2e/clients/test_releases.py",),
    "docs/guides/install.md": (_VERSION_TESTS,),
    "docs/guides/monitoring.md": ("tests/e2e/test_alerts.py",),
    "docs/reference": (f"{_UNIT}/test_reference.py",),
    "docs/development/formats.md": (_VERSION_TESTS,),
    "docs/reference/guarantees.md": (f"{_UNIT}/test_mutations.py",),
    "docs/reference/performance.md": (f"{_UNIT}/test_benchmark_results.py",),
    "bench": (
        f"{_CLIENT}/commands/test_swarm_encryption.py",
        f"{_UNIT}/test_benchmark_results.py",
    ),
    "tests/mutations": (
        f"{_UNIT}/test_mutants.py",
        f"{_UNIT}/test_mutation_records.py",
        f"{_UNIT}/test_mutations.py",
    ),
}
"""Further tests for a file or directory, as patterns of `tests.runner.files.matches`."""
_SHARED_DATAPLANE_TESTS = (f"{_UNIT}/dataplane", "tests/netns")
_CITING_TESTS = (f"{_UNIT}/test_docs.py", f"{_UNIT}/test_mutations.py")
"""These fail if the manual or a listed mutation names a deleted test, or a promise has none."""
IMPORTERS_MAX = 8
"""A module that more tests of other packages import is their tool, rather than their subject."""
CONVENTION_TESTS = (
    f"{_UNIT}/test_advice.py",
    f"{_UNIT}/test_class_sizes.py",
    f"{_UNIT}/test_docs.py",
    f"{_UNIT}/test_json_keys.py",
    f"{_UNIT}/test_message_matching.py",
    f"{_UNIT}/test_mutation_records.py",
    f"{_UNIT}/test_reference.py",
    f"{_UNIT}/test_remedies.py",
    f"{_UNIT}/test_structure.py",
    f"{_UNIT}/test_troubleshooting.py",
)
"""These read the source code, like linters, so any changed Python file selects them."""


@dataclass(frozen=True)
class Selection:
    """The test files, of any suite, that one changed file selects, and the reason."""

    path: str
    reason: str
    tests: frozenset[str]


def select(checkout: Path, paths: Iterable[str]) -> list[Selection]:
    """Return the selections of the changed paths, which need not exist."""
    tests = find_tests(checkout)
    importers = Importers(checkout)
    selections: list[Selection] = []
    for path in paths:
        found = {
            "same package": matching(tests, _package_tests(path)),
            "table": matching(tests, _table_tests(path)),
        }
        if path in tests:
            found["test file"] = {path}
        if path.endswith(".py") and matches(path, HELPER_DIRECTORIES):
            found["importers"] = _dependent_tests(importers.of(path), tests) - {path}
        is_deleted_test = PurePosixPath(path).match("test_*.py") and path not in tests
        if is_deleted_test:
            found["deleted test"] = matching(tests, _CITING_TESTS)
        elif not any(found.values()):
            found["no rule"] = _nearest_tests(path, tests)
            users = {user for it in _readers(checkout, path) for user in importers.of(it)}
            found["readers"] = _dependent_tests(users, tests) - found["no rule"]
        if path.endswith(".py") and matches(path, PACKAGES):
            others = matching(importers.direct(path) & tests, [_UNIT]).difference(*found.values())
            found["importers"] = others if len(others) <= IMPORTERS_MAX else set()
        for reason, files in found.items():
            if files:
                selections.append(Selection(path, reason, frozenset(files)))
    return selections


def _package_tests(path: str) -> tuple[str, ...]:
    match path.split("/"):
        case ["cluster", "client", package, _, *_]:
            return (f"{_CLIENT}/{package}",)
        case ["cluster", package, _, *_]:
            return (f"{_UNIT}/{package}",)
        case ["dataplane", "sidecar", *_] | ["dataplane", _]:  # every other part uses these
            return _SHARED_DATAPLANE_TESTS
        case ["dataplane", package, *_]:
            return (f"{_UNIT}/dataplane/{package}",)
        case _:
            return ()


def _table_tests(path: str) -> list[str]:
    return [test for changed, tests in TABLE.items() if matches(path, [changed]) for test in tests]


def _dependent_tests(files: set[str], tests: set[str]) -> set[str]:
    """Return the tests that are among the files, or that use a `conftest.py` among them."""
    conftests = [PurePosixPath(file) for file in files if file.endswith("/conftest.py")]
    return matching(tests, [str(path.parent) for path in conftests]) | (files & tests)


def _readers(checkout: Path, path: str) -> list[str]:
    """Return the modules beside a file of the tests that contain its name."""
    if not matches(path, ["tests"]):
        return []
    file = checkout / path
    modules = (it for it in file.parent.glob("*.py") if file.name in it.read_text(errors="replace"))
    return [str(it.relative_to(checkout)) for it in modules]


def _nearest_tests(path: str, tests: set[str]) -> set[str]:
    for directory in PurePosixPath(path).parents:
        if found := matching(tests, [str(directory)]):
            return found
    return tests
