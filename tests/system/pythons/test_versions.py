"""The last commit imports, and passes the demo, on each supported version of Python.

The interpreters come from conda-forge. It builds against old kernel and C library headers, so they
lack constants and functions that a distribution's Python has.
"""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.simulation.simulator.launcher import BRIEF
from tests.support.conda import MICROMAMBA, conda_install
from tests.support.prerequisites import LOCAL_CLUSTER, program, requires

CHECKOUT = Path(__file__).parents[3]
VERSIONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
IMPORT_ALL = """
import importlib, pkgutil
for package in ("cluster", "dataplane", "gossip"):
    for module in pkgutil.walk_packages([package], f"{package}."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
"""
BLOCKS_KEPT_BY_PATHS = """
import gc, pathlib, sys
from cluster.node.process.memory_tuning import after_start
after_start()
before = sys.getallocatedblocks()
for number in range(20_000):
    str(pathlib.Path("/tasks", f"task{number}"))
gc.collect()
print(sys.getallocatedblocks() - before)
"""


@requires(MICROMAMBA, LOCAL_CLUSTER)
@pytest.mark.parametrize("version", VERSIONS)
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

        simulate = [f"{clone}/.venv/bin/python", "-m", "tests.simulation.simulator", "1", BRIEF]
        first, second = (subprocess.check_output(simulate, cwd=clone) for _ in range(2))
        assert first == second


@requires(MICROMAMBA, program("dpkg"))
@pytest.mark.parametrize("version", VERSIONS)
def test_every_module_of_the_deb_imports(version: str, tmp_path: Path) -> None:
    conda_install(tmp_path / "python", f"python={version}")
    variables = [f"PYTHONS={version}", "FORMATS=deb", f"DIST={tmp_path}"]
    subprocess.run(["make", "package", *variables], cwd=CHECKOUT, check=True)
    (package,) = tmp_path.glob("*.deb")
    subprocess.run(["dpkg", "--extract", package, tmp_path / "root"], check=True)

    modules = tmp_path / f"root/usr/lib/hivewire/lib/python{version}/site-packages"
    python = tmp_path / "python/bin/python"
    subprocess.run([python, "-S", "-c", IMPORT_ALL], cwd=modules, check=True)


@requires(MICROMAMBA)
def test_paths_of_ended_tasks_are_freed_on_the_python_of_ubuntu_24_04(tmp_path: Path) -> None:
    conda_install(tmp_path / "python", "python=3.12.3")
    command = [f"{tmp_path}/python/bin/python", "-B", "-c", BLOCKS_KEPT_BY_PATHS]
    assert int(subprocess.check_output(command, cwd=CHECKOUT)) < 1000
