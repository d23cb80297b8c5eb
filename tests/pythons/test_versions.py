"""The last commit imports, and passes the demo, on each supported version of Python.

The interpreters come from conda-forge. It builds against old kernel and C library headers, so they
lack constants and functions that a distribution's Python has.
"""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.simulator.launcher import BRIEF
from tests.support.conda import MICROMAMBA, conda_install
from tests.support.prerequisites import LOCAL_CLUSTER, requires

CHECKOUT = Path(__file__).parents[2]
IMPORT_ALL = """
import importlib, pkgutil
for package in ("cluster", "dataplane", "gossip"):
    for module in pkgutil.walk_packages([package], f"{package}."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
"""


@requires(MICROMAMBA, LOCAL_CLUSTER)
@pytest.mark.parametrize("version", ["3.11", "3.12", "3.13", "3.14"])
def test_demo_passes_and_every_module_imports(version: str) -> None:
    with tempfile.TemporaryDirectory(prefix="hivewire-python-", dir="/var/tmp") as name:
        directory = Path(name)
        directory.chmod(0o755)  # tasks and sidecars run this Python as other users
        prefix = directory / "python"
        clone = directory / "checkout"
        conda_install(prefix, f"python={version}")
        subprocess.run(["git", "clone", "--quiet", CHECKOUT, clone], check=True)

        subprocess.run(["make", f"PYTHON={prefix}/bin/python", "demo"], cwd=clone, check=True)
        subprocess.run([clone / ".venv/bin/python", "-c", IMPORT_ALL], cwd=clone, check=True)

        simulate = [f"{clone}/.venv/bin/python", "-m", "tests.simulator", "1", BRIEF]
        first, second = (subprocess.check_output(simulate, cwd=clone) for _ in range(2))
        assert first == second
