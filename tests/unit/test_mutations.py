"""The listed mutations name tests that run, and only real catches count."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.mutations.catalog import DIRECTORY, ROOT, Mutation, load_mutations
from tests.mutations.workspace import MARKERS, Outcome, Workspace

MUTATIONS = load_mutations()
SUITES_OF_MAKE_TEST = ("unit", "simulation", "netns", "e2e", "chaos")


def test_every_mutation_names_existing_tests() -> None:
    def exists(test: str) -> bool:
        file, _, name = test.partition("[")[0].partition("::")
        return (ROOT / file).is_file() and f"def {name}(" in (ROOT / file).read_text()

    assert [it.name for it in MUTATIONS if not it.tests or not all(map(exists, it.tests))] == []


def test_make_test_runs_the_tests_of_every_mutation() -> None:
    tests = {test for it in MUTATIONS for test in it.tests}
    assert [it for it in tests if it.split("/")[1] not in SUITES_OF_MAKE_TEST] == []
    # Collecting every file would take much longer.
    suspects = [it for it in tests if "mark.slow" in (ROOT / it.partition("::")[0]).read_text()]
    command = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=-1", "-m", MARKERS]
    listed = subprocess.check_output(
        [*command, __file__, *suspects], cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True
    )
    selected = {name for line in listed.splitlines() for name in (line, line.partition("[")[0])}
    assert sorted(set(suspects) - selected) == []


def test_every_mutation_names_a_section_of_the_promises() -> None:
    pages = ("docs/reference/guarantees.md", "docs/security/defenses.md")
    text = "".join((ROOT / page).read_text() for page in pages)
    assert {it.guarantee for it in MUTATIONS} <= set(re.findall(r"(?m)^###? (.+)$", text))


SAMPLE_TESTS = """
import subprocess, sys
import pytest
import cluster

def test_subprocess():
    program = "import cluster; assert cluster.is_safe()"
    subprocess.run([sys.executable, "-I", "-c", program], check=True)

def test_unrelated():
    pass

def test_skip():
    if not cluster.is_safe():
        pytest.skip()

def test_import():
    if not cluster.is_safe():
        import missing

@pytest.fixture
def safe():
    assert cluster.is_safe()

def test_fixture(safe):
    pass
"""


def test_only_a_failure_caused_by_the_mutated_copy_is_a_catch(tmp_path: Path) -> None:
    source, code = tmp_path / "source", "def is_safe(): return 1\n"
    shutil.copytree(DIRECTORY, source / "tests/mutations")
    (source / "cluster.py").write_text(code)  # the checkout has a package of this name
    (source / "test_sample.py").write_text(SAMPLE_TESTS)
    workspace = Workspace(source, tmp_path / "copy")
    mutation = Mutation("sample", "", "cluster.py", "1", "0", ("test_sample.py",))

    before, mutated = workspace.run(mutation.tests), workspace.run_mutated(mutation)

    assert list(before.outcomes.values()) == [Outcome.PASSED] * 5
    assert {name.partition("::")[2]: it for name, it in mutated.outcomes.items()} == {
        "test_subprocess": Outcome.FAILED,
        "test_unrelated": Outcome.PASSED,
        "test_skip": Outcome.SKIPPED,
        "test_import": Outcome.ERROR,
        "test_fixture": Outcome.ERROR,
    }
    assert mutated.outcome("test_sample.py::test_absent") is Outcome.MISSING
    assert (source / "cluster.py").read_text() == (tmp_path / "copy/cluster.py").read_text() == code
