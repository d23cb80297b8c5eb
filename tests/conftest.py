"""Settings of all suites, and the handling of prerequisites (`tests.support.prerequisites`)."""

import gc
import importlib
import os
import signal
import sys
from collections import Counter
from collections.abc import Generator

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from cluster.node.process.memory_tuning import aiohttp_environment
from tests.support import daemon_logs
from tests.support.prerequisites import MARKER, require

NO_SKIPS = "HIVEWIRE_NO_SKIPS"
"""Environment variable, set by CI, that makes a skipped test fail the run."""

# pytest only explains the failed assertions of test files, unless it is told about the helpers.
pytest.register_assert_rewrite("tests")

# A time limit would depend on the host's load. pytest's timeout detects hangs instead.
settings.register_profile(
    "hivewire",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    max_examples=int(os.environ.get("HIVEWIRE_EXAMPLES", "40")),
    derandomize=not os.environ.get("HIVEWIRE_EXPLORE"),
)
settings.load_profile("hivewire")

# deploy/setup unpacks some programs into the virtual environment, and Debian omits the sbin
# directories from an unprivileged user's PATH.
os.environ["PATH"] += f":{sys.prefix}/bin:/usr/sbin:/sbin"
os.environ["HIVEWIRE_CONTEXT"] = "default"  # no test may reach the developer's own cluster

with aiohttp_environment():  # test the HTTP parser that the daemon uses
    importlib.import_module("aiohttp")

# A shell starts its background jobs with SIGINT ignored, which the tests' children would inherit.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

gc.set_threshold(10_000)  # as in the daemon; the default of 700 slows down imports and simulations


def _is_never(_path: str) -> bool:
    return False


def pytest_configure(config: pytest.Config) -> None:
    """Make `--hypothesis-seed` draw the same examples for a test, whichever others run with it.

    Hypothesis otherwise also draws the constants of all modules that happen to be imported.
    """
    if config.getoption("--hypothesis-seed", None):
        patch = pytest.MonkeyPatch()
        patch.setattr(providers, "is_local_module_file", _is_never)
        config.add_cleanup(patch.undo)


@pytest.hookimpl(trylast=True)  # after the selection by marker
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Keep every third file, from the second one, if `HIVEWIRE_SHARD` is `2/3`.

    A file's tests may build on each other, so they are split only if there is no other file.
    """
    shard, shards = map(int, os.environ.get("HIVEWIRE_SHARD", "1/1").split("/"))
    files = sorted({it.path for it in items})
    if len(files) == 1:
        items[:] = items[shard - 1 :: shards]
    else:
        kept = set(files[shard - 1 :: shards])
        items[:] = [it for it in items if it.path in kept]


def pytest_collection_finish() -> None:
    gc.freeze()  # modules and test items stay alive, so later collections need not scan them


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    for mark in item.iter_markers(MARKER):
        require(*mark.args)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        report.sections += [("Daemons", text) for text in daemon_logs.keep_running()]
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reasons = Counter(
        str(report.longrepr[2]).removeprefix("Skipped: ")
        for report in terminalreporter.stats.get("skipped", ())
    )
    if not reasons:
        return
    terminalreporter.section("skipped tests")
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"{count:5}  {reason}")
    if os.environ.get(NO_SKIPS):
        terminalreporter.write_line(f"{NO_SKIPS} is set: skipped tests fail the run", red=True)


def pytest_sessionfinish(session: pytest.Session) -> None:
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    skipped = isinstance(reporter, pytest.TerminalReporter) and reporter.stats.get("skipped")
    if os.environ.get(NO_SKIPS) and skipped and session.exitstatus == 0:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
