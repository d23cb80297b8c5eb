"""Who may run these tests, and the machines that they share."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.machines.hosts import Site, running_site


@pytest.fixture(scope="session")
def site(tmp_path_factory: pytest.TempPathFactory) -> Generator[Site]:
    if os.geteuid() != 0:
        pytest.skip("needs root")
    if not all(map(shutil.which, ("apt-get", "ssh-keygen", "/usr/bin/python3"))):
        pytest.skip("needs Debian or Ubuntu, with openssh-client and python3")
    if not subprocess.check_output(["apt-cache", "pkgnames", "cloud-init"]):
        pytest.skip("needs apt's lists: apt-get update")
    if " cgroup2 " not in Path("/proc/mounts").read_text():
        pytest.skip("needs control groups of version 2")
    if Path("/usr/lib/hivewire").exists() or Path("/var/lib/hivewire/node.json").exists():
        pytest.skip("needs a host without hivewire: the machines have the host's files")
    with running_site(tmp_path_factory.mktemp("site")) as made:
        yield made
