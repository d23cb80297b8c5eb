"""The suites outside `make test` that a change requires. `make check` prints them."""

import re
from collections import defaultdict
from collections.abc import Iterable

from tests.runner.files import MAIN_SUITES, matches
from tests.runner.selection import Selection
from tests.suites import RELEASE_SUITES, SEARCH_SUITES, SUBJECT_SUITES

REQUIRED_SUITES = {
    "test-applications": (
        "cluster/control/bindings",
        "cluster/control/volumes",
        "cluster/volumes",
        "docs/guides/attach.md",
    ),
    "test-arm64": ("cluster/linux", "dataplane/libseccomp.py", "dataplane/sidecar/privileges.py"),
    "test-browser": ("cluster/api/dashboard",),
    "test-compose-comparison": ("cluster/client/compose",),
    "test-compose-life-cycle": ("cluster/runtime/oci.py", "cluster/runtime/prepare.py"),
    "test-dns-comparison": ("dataplane/dns",),
    "test-examples": ("deploy/examples",),
    "test-fresh": (
        "Makefile",
        "deploy/package/interpreter.*",
        "deploy/requirements*",
        "deploy/setup",
        "tests/system/fresh",
    ),
    "test-guests": ("cluster/client/guests", "cluster/client/plugins", "dataplane/kernel/guests"),
    "test-host-comparison": ("dataplane/kernel/host",),
    "test-injected-faults": ("cluster/control/problems.py", "cluster/node/doctor"),
    "test-life-cycle": ("docs/tutorial-life-cycle.md",),
    "test-machines-all": (
        "cluster/client/provision",
        "deploy/ansible",
        "deploy/cloud-init.yaml",
        "docs/guides/attach.md",
    ),
    "test-patroni": ("deploy/examples/patroni", "docs/tutorial-postgres.md"),
    "test-real-scenarios": ("tests/simulation/simulator/system",),
    "test-registry-requests": ("cluster/images/peers",),
    "test-release-files": (
        "deploy/package",
        "deploy/release/build",
        "deploy/release/sbom.py",
        "docs/guides/install.md",
    ),
    "test-rootless": ("cluster/linux", "cluster/local", "cluster/runtime"),
    "test-routine": (
        "docs/guides/backup.md",
        "docs/guides/staging.md",
        "docs/guides/troubleshooting.md",
    ),
    "test-sites": (
        "cluster/model/nat.py",
        "dataplane/wireguard",
        "docs/tutorial-sites.md",
        "gossip/paths.py",
    ),
    "test-limits": (
        "dataplane/listener_budget.py",
        "dataplane/port_ranges.py",
        "tests/support/limit_trials.py",
    ),
    "test-streams": ("cluster/aio", "cluster/api/http", "cluster/client/connection"),
    "test-tutorial": (
        "cluster/acme",
        "cluster/images/transfer",
        "docs/guides/releases.md",
        "docs/tutorial-deploy.md",
    ),
    "test-upgrade": ("cluster/model/protocol_level.py", "tests/data/releases"),
    "test-vm-clusters": ("cluster/runtime/cgroups.py", "dataplane/kernel"),
    "test-vm-package": ("deploy/package",),
    "test-vm-reboot": ("cluster/agent/state_*", "cluster/node/storage"),
    "test-vm-rules": ("dataplane/kernel/netlink", "dataplane/kernel/rules"),
    "test-vm-sites": ("dataplane/wireguard",),
    "listed-mutations": ("tests/mutations",),
    "docs": ("docs",),
}
"""For each make target, the paths that require it. The manual has the same table."""
_PATH_ARGUMENT = re.compile(r"(--ignore )?(tests/[\w/.]+)")


def required_suites(paths: Iterable[str], selections: Iterable[Selection]) -> dict[str, set[str]]:
    """Return each required make target, with the changed paths that require it.

    Besides the rows of the table, a suite is required if a change selects one of its own tests.
    """
    required: defaultdict[str, set[str]] = defaultdict(set)
    for path in paths:
        for target, patterns in REQUIRED_SUITES.items():
            if matches(path, patterns):
                required[target].add(path)
    for selection in selections:
        # A change that selects everything says nothing about a particular suite.
        if selection.reason == "no rule" and not matches(selection.path, ["tests/system"]):
            continue
        for test in selection.tests:
            for target in suites_of(test):
                required[target].add(selection.path)
    return dict(sorted(required.items()))


def suites_of(test: str) -> list[str]:
    """Return the make targets that run a test file, or none if `make test` runs it."""
    if matches(test, MAIN_SUITES):
        return []
    targets: list[str] = []
    for name, suite in {**RELEASE_SUITES, **SUBJECT_SUITES, **SEARCH_SUITES}.items():
        arguments = _PATH_ARGUMENT.findall(suite.command)
        is_named = matches(test, [path for option, path in arguments if not option])
        is_ignored = matches(test, [path for option, path in arguments if option])
        if is_named and not is_ignored:
            targets.append(f"test-{name}")
    return targets
