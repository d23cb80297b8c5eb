"""Every suite has an occasion on which it runs, and the manual names only existing targets."""

import re

from tests.runner.files import CHECKOUT, MAIN_SUITES, find_tests, matching
from tests.runner.required_suites import REQUIRED_SUITES, required_suites, suites_of
from tests.runner.selection import select
from tests.suites import SUBJECT_SUITES, SUITES


def test_every_path_in_the_table_exists() -> None:
    patterns = {pattern for row in REQUIRED_SUITES.values() for pattern in row}
    assert [pattern for pattern in patterns if not any(CHECKOUT.glob(pattern))] == []


def test_every_test_file_is_in_a_suite() -> None:
    tests = find_tests(CHECKOUT)
    assert [test for test in tests - matching(tests, MAIN_SUITES) if not suites_of(test)] == []


def test_every_suite_outside_the_release_check_has_a_subject() -> None:
    assert {f"test-{name}" for name in SUBJECT_SUITES} <= set(REQUIRED_SUITES)


def test_page_selects_or_requires_each_test_that_reads_it() -> None:
    readers = [
        (page, test)
        for test in sorted(find_tests(CHECKOUT))
        for page in re.findall(r' / "(docs/[\w/-]+\.md)"', (CHECKOUT / test).read_text())
    ]
    pages = {page for page, _ in readers}
    selections = select(CHECKOUT, pages)
    required = required_suites(pages, selections)
    covered = {(it.path, test) for it in selections for test in it.tests}
    for page, test in readers:
        if any(page in required.get(target, ()) for target in suites_of(test)):
            covered.add((page, test))
    assert readers
    assert [it for it in readers if it not in covered] == []


def test_targets_in_the_manual_and_in_ci_exist() -> None:
    declared = re.findall(r"(?m)^\.PHONY: (.*)", (CHECKOUT / "Makefile").read_text())
    targets = {*" ".join(declared).split(), *(f"test-{name}" for name in SUITES), "test-NAME"}
    assert set(REQUIRED_SUITES) <= targets
    for path in (CHECKOUT / ".ci/run", CHECKOUT / "README.md", *CHECKOUT.glob("docs/**/*.md")):
        cited = re.findall(r"(?:`|step |as_user )make (?!setup-)([a-z][\w.-]*)", path.read_text())
        assert set(cited) <= targets, path


def test_change_requires_the_suites_of_its_rows_and_of_its_tests() -> None:
    paths = ["deploy/setup", "cluster/store/committer.py", "tests/system/vm/test_reboot.py"]
    assert required_suites(paths, select(CHECKOUT, paths)) == {
        "test-fresh": {"deploy/setup"},
        "test-vm-reboot": {"tests/system/vm/test_reboot.py"},
    }
