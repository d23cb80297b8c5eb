"""The table of test suites: `make test-NAME` runs one, and `make suites` lists them.

The Makefile asks this module for a suite's prerequisites and command, and runs them itself. It does
so before the virtual environment exists, so only the standard library of Python 3.11 is available.
"""

import argparse
import sys
from dataclasses import dataclass, replace

_PYTEST = ".venv/bin/python -m pytest"
_COVERAGE = ".venv/bin/coverage"
_PAGE = "cluster/api/dashboard/page"
_REGISTRY_REQUESTS = "tests/system/applications/test_registry_requests.py"
_SHOW_LOGS = "--log-cli-level INFO"
_MINUTES = "HIVEWIRE_MINUTES=${MINUTES:-30}"


@dataclass(frozen=True)
class Suite:
    """Tests that one command runs.

    Attributes:
        summary: Description for `make suites`, with the suite's requirements and variables.
        setup: Make targets that install the prerequisites, separated by spaces.
        command: One line for the shell. Variables on make's command line are in its environment.
        shards: Number of stages in the release check, so that a failure repeats only a part.
    """

    summary: str
    setup: str
    command: str
    shards: int = 1


RELEASE_SUITES = {
    "release-files": Suite(
        "Two builds of the last commit, compared, verified and installed (root)",
        "setup-release-files .venv/audit/installed",
        f"{_PYTEST} tests/system/release_files --timeout 900",
    ),
    # Debian has no Traefik package, so it comes from conda-forge.
    "examples": Suite(
        "The stacks in deploy/examples (root, micromamba)",
        "setup-examples",
        f"{_PYTEST} tests/system/examples -n 2 --dist loadfile --timeout 900",
    ),
    # The netavark plugin needs a newer podman than Debian 12's.
    "guests": Suite(
        "podman, a VM and a WireGuard client on a network (root, micromamba)",
        "setup-guests",
        f"{_PYTEST} tests/system/guests",
    ),
    "applications": Suite(
        "PostgreSQL, nginx, HAProxy, Express and Chromium under faults (root)",
        "setup-applications setup-browser tests/system/applications/express/node_modules",
        f"{_PYTEST} tests/system/applications -n 3 --dist loadfile --timeout 900 "
        f"--ignore {_REGISTRY_REQUESTS}",
        shards=3,
    ),
    # Beside other clusters, a manager can respond so late that a node asks the registry instead.
    "registry-requests": Suite(
        "The manifests that a stack on seven nodes downloads (root)",
        "setup-applications",
        f"{_PYTEST} {_REGISTRY_REQUESTS}",
    ),
    "machines-all": Suite(
        "Installation with SSH and Ansible, and an upgrade under load (root)",
        "setup-test",
        f"{_PYTEST} tests/system/machines {_SHOW_LOGS} "
        "--ignore tests/system/machines/test_life_cycle.py "
        "--ignore tests/system/machines/test_sites.py "
        "--ignore tests/system/machines/package_upgrade",
    ),
    "upgrade": Suite(
        "The previous release's package on three hosts, upgraded under load (root)",
        "setup-tutorial setup-fresh",
        f"{_PYTEST} tests/system/machines/package_upgrade {_SHOW_LOGS}",
    ),
    "life-cycle": Suite(
        "The Django tutorial, from fresh servers to a restored database (root)",
        "setup-tutorial setup-fresh",
        f"{_PYTEST} tests/system/machines/test_life_cycle.py --capture no",
    ),
    "routine": Suite(
        "The guides for backups, staging and slow requests; all hosts are lost (root, micromamba)",
        "setup-tutorial setup-applications",
        f"{_PYTEST} tests/system/routine --capture no",
    ),
    "patroni": Suite(
        "The tutorial about PostgreSQL under Patroni, with faults under load (root)",
        "setup-tutorial setup-fresh",
        f"{_PYTEST} tests/system/patroni {_SHOW_LOGS}",
    ),
    "sites": Suite(
        "Cloud, rented and home hosts in one cluster, and its tutorial (root)",
        "setup-applications",
        f"{_PYTEST} tests/system/sites tests/system/machines/test_sites.py {_SHOW_LOGS}",
    ),
    "fresh": Suite(
        "The last commit on a minimal Debian 13 (root; MODE=root|user|container)",
        "setup-fresh",
        "SUITE=bookworm tests/system/fresh client && "
        "exec tests/system/fresh ${MODE:-root} demo test MARKERS= OMIT=tests/simulation",
    ),
    "debian13": Suite(
        "Debian 13 in the demo, in a Debian 12 cluster, and after an upgrade (root)",
        "setup-systems",
        f"{_PYTEST} tests/system/distributions -k 'not arm64'",
    ),
    "arm64": Suite(
        "An emulated arm64 machine in an amd64 cluster (root)",
        "setup-systems",
        f"{_PYTEST} tests/system/distributions -k arm64",
    ),
    "vm-reboot": Suite(
        "Reboots of virtual machines (root)",
        "setup-vm",
        f"HIVEWIRE_KERNELS=all {_PYTEST} tests/system/vm/test_reboot.py {_SHOW_LOGS}",
    ),
    "vm-rules": Suite(
        "The network tests on Debian's oldest kernel (root)",
        "setup-vm",
        f"{_PYTEST} tests/system/vm/test_kernel_rules.py -n 2 --dist worksteal --verbose",
        shards=3,
    ),
}
"""The suites of `make release-check`, in its order.

Each has found faults that no other suite found, or is the only evidence for a claim in the README.
"""

SUBJECT_SUITES = {
    "browser": Suite(
        "The dashboard in Chromium",
        f"setup-browser {_PAGE}/node_modules",
        f"cd {_PAGE} && npm test --silent",
    ),
    "tutorial": Suite(
        "A deployment from source, with sshd, each builder and Chromium (root)",
        "setup-tutorial",
        f"{_PYTEST} tests/system/tutorial -n 3 --dist loadfile",
    ),
    "compose-life-cycle": Suite(
        "Running containers against those of Compose and dockerd (root, micromamba)",
        "setup-applications",
        f"{_PYTEST} tests/system/compose_life_cycle -rP --timeout 900",
    ),
    "streams": Suite(
        "100 MB through each command, with stalls and cut connections (root)",
        "setup-test",
        f"{_PYTEST} tests/system/streams {_SHOW_LOGS}",
    ),
    "limits": Suite(
        "A range of 16,384 ports on real nodes, and the limits that are slow to reach (root)",
        "setup-test",
        f"{_PYTEST} tests/system/limits {_SHOW_LOGS}",
    ),
    "real-scenarios": Suite(
        "The simulator's scenarios on real clusters (root)",
        "setup-applications",
        f"{_PYTEST} tests/system/real_scenarios -n 3 --dist worksteal",
    ),
    "injected-faults": Suite(
        "The output of doctor for each of a list of faults (root)",
        "setup-applications",
        f"{_PYTEST} tests/system/status -k test_table {_SHOW_LOGS}",
    ),
    "rootless": Suite(
        "The last commit as CI's unprivileged user, with the slow tests (root)",
        "setup-test",
        ".ci/run rootless",
    ),
    "vm-clusters": Suite(
        "Clusters of virtual machines with Debian's kernels (root)",
        "setup-vm",
        f"HIVEWIRE_KERNELS=all {_PYTEST} tests/system/vm {_SHOW_LOGS} "
        "--ignore tests/system/vm/test_package.py "
        "--ignore tests/system/vm/test_reboot.py --ignore tests/system/vm/test_kernel_rules.py "
        "--ignore tests/system/vm/test_sites.py",
    ),
    "vm-package": Suite(
        "The deb on virtual machines (root)",
        "setup-vm",
        f"HIVEWIRE_KERNELS=all {_PYTEST} tests/system/vm/test_package.py {_SHOW_LOGS}",
    ),
    "vm-sites": Suite(
        "The cluster of several sites, with the kernel's WireGuard (root)",
        "setup-vm",
        f"{_PYTEST} tests/system/vm/test_sites.py --capture no",
    ),
}
"""Suites that run when their subject changes: see `tests.runner.required_suites`."""

SEARCH_SUITES = {
    "compose-comparison": Suite(
        "The Compose parser against docker-compose, on random inputs (micromamba)",
        "setup",
        f"{_PYTEST} tests/system/compose_comparison -n 2 -rP --timeout 1800",
    ),
    "host-comparison": Suite(
        "A task's network against its host's, under generated routes (root; CONDITIONS=24)",
        "setup-test",
        f"HIVEWIRE_CONDITIONS=${{CONDITIONS:-24}} {_PYTEST} tests/netns/test_host_comparison.py",
    ),
    "dns-comparison": Suite(
        "A task's lookups against its host's, with faulty resolvers (root; SEEDS=60)",
        "setup-test",
        f"HIVEWIRE_SEEDS=${{SEEDS-60}} {_PYTEST} tests/system/dns_comparison -n 4 --dist worksteal",
    ),
    "chaos-daemons": Suite(
        "Real daemons under random faults (MINUTES=30)",
        "setup-test",
        f"{_MINUTES} {_PYTEST} tests/chaos {_SHOW_LOGS}",
    ),
    "chaos-status": Suite(
        "The output of doctor during random faults (root; MINUTES=30)",
        "setup-applications",
        f"{_MINUTES} {_PYTEST} tests/system/status -k test_random_faults {_SHOW_LOGS}",
    ),
}
"""Searches of `make explore` that can also run alone, without a snapshot."""

PARTIAL_SUITES = {
    "unit": Suite("Single modules, and property tests", "setup-test", f"{_PYTEST} tests/unit"),
    "sim": Suite(
        "Protocols and whole clusters in virtual time",
        "setup",
        f"{_PYTEST} tests/simulation/scenarios tests/simulation/protocols -n auto --dist worksteal",
    ),
    "e2e": Suite("Real daemons and clients", "setup-test", f"{_PYTEST} tests/e2e"),
    "smoke": Suite(
        "The application and guest tests that CI runs (root)",
        "setup-applications setup-guests",
        f"{_PYTEST} tests/system/applications tests/system/guests -m smoke "
        "-n 3 --dist loadfile --timeout 900",
    ),
    "postgres": Suite(
        "PostgreSQL under faults (root; HIVEWIRE_MINUTES=30 adds random ones)",
        "setup-applications",
        f"{_PYTEST} tests/system/applications/test_postgres.py {_SHOW_LOGS}",
    ),
    "machines": Suite(
        "The installation and upgrade tests that CI runs (root)",
        "setup-test",
        f"{_PYTEST} tests/system/machines -m 'not thorough'",
    ),
    "vm-quick": Suite(
        "One cluster of virtual machines, with the oldest kernel (root)",
        "setup-vm",
        f"{_PYTEST} tests/system/vm/test_cluster.py",
    ),
    # The end-to-end tests are not measured: their daemons are killed, and their helpers confined.
    "coverage": Suite(
        "Coverage of the unit, simulation and network tests, in htmlcov/",
        "setup-test",
        f"{_COVERAGE} erase && "
        f"{_COVERAGE} run -m pytest tests/netns tests/simulation/protocols tests/unit "
        "-n 4 --dist worksteal --timeout 900 && "
        f"{_COVERAGE} combine --quiet && {_COVERAGE} html --quiet && {_COVERAGE} report",
    ),
}
"""Subsets of the other suites and of `make test`, for CI and for daily work."""


def release_stages() -> dict[str, Suite]:
    """Return the release suites by name, with the long ones split into shards like `vm-rules.1`."""
    stages: dict[str, Suite] = {}
    for name, suite in RELEASE_SUITES.items():
        if suite.shards == 1:
            stages[name] = suite
            continue
        for shard in range(1, suite.shards + 1):
            command = f"HIVEWIRE_SHARD={shard}/{suite.shards} {suite.command}"
            stages[f"{name}.{shard}"] = replace(suite, command=command, shards=1)
    return stages


SUITES = {**PARTIAL_SUITES, **SUBJECT_SUITES, **SEARCH_SUITES, **RELEASE_SUITES, **release_stages()}


def _print_list(title: str, suites: dict[str, Suite]) -> None:
    sys.stdout.write(f"{title}\n")
    for name, suite in suites.items():
        sys.stdout.write(f"  test-{name:<19} {suite.summary}\n")


def main() -> None:
    """List the suites, or print one field of a suite. An unknown suite prints nothing."""
    parser = argparse.ArgumentParser(prog="tests.suites", description=__doc__)
    parser.add_argument("query", choices=("list", "setup", "command"))
    parser.add_argument("name", nargs="?")
    arguments = parser.parse_args()
    if arguments.query == "list":
        _print_list("Parts of other suites", PARTIAL_SUITES)
        _print_list("\nSuites that `make check` names when their subject changes", SUBJECT_SUITES)
        _print_list("\nSearches, which `make explore` runs too", SEARCH_SUITES)
        _print_list("\nSuites of the release check", RELEASE_SUITES)
    elif suite := SUITES.get(arguments.name):
        sys.stdout.write(suite.setup if arguments.query == "setup" else suite.command)


if __name__ == "__main__":
    main()
