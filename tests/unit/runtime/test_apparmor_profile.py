"""Tasks on a node with AppArmor whose parser is missing or fails.

A file stands for the kernel's list of profiles. `tests/system/vm/apparmor_checks.py` has a kernel.
"""

from pathlib import Path

import pytest

from cluster.linux.apparmor import PROFILE
from cluster.model.node import Severity
from cluster.node.doctor.host_checks import check_apparmor
from cluster.runtime.base import TaskRuntimeError
from cluster.runtime.supervision import apparmor_profile
from cluster.runtime.supervision.apparmor_profile import ProfileLoader
from tests.unit.runtime.harness import Harness

LISTED = f"{PROFILE} (enforce)\n"
FAULTS = pytest.mark.parametrize(
    ("script", "cause"),
    [("", "apparmor_parser is missing"), ("echo no abi/3.0 >&2; exit 1", "no abi/3.0")],
    ids=["missing", "failing"],
)


class Host:
    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.profiles = directory / "profiles"
        self._parser = directory / "parser"
        self._monkeypatch = monkeypatch
        monkeypatch.setattr(apparmor_profile, "applies", lambda: False)

    def enable_apparmor(self, script: str) -> None:
        """Give the host no profile, and a parser that runs `script` unless that is empty."""
        self.profiles.write_text("")
        self._monkeypatch.setattr(apparmor_profile, "applies", lambda: True)
        self._monkeypatch.setattr(apparmor_profile, "profile_of", lambda _: "unconfined")
        self._monkeypatch.setattr(apparmor_profile, "_LOADED", self.profiles)
        self._monkeypatch.setattr(apparmor_profile, "_PARSER", str(self._parser))
        if script:
            self.install_parser(script)

    def install_parser(self, script: str) -> None:
        self._parser.write_text(f"#!/bin/sh\n{script}\n")
        self._parser.chmod(0o755)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(tmp_path, monkeypatch)


@FAULTS
async def test_new_task_is_refused_but_running_one_keeps_its_exec(
    harness: Harness, host: Host, script: str, cause: str
) -> None:
    """Health checks are exec processes, so their failure would stop a task of release 0.6."""
    running = await harness.start("directory")
    host.enable_apparmor(script)
    await harness.restart()
    with pytest.raises(TaskRuntimeError, match=f"{cause}.*the package apparmor"):
        await harness.start("directory")
    assert await harness.execute(running, "echo healthy") == "healthy\n"


@FAULTS
async def test_loaded_profile_needs_no_parser(host: Host, script: str, cause: str, caplog) -> None:
    host.enable_apparmor(script)
    host.profiles.write_text(LISTED)
    loader = ProfileLoader()
    assert await loader.ensure()
    assert await loader.ensure_for_exec()
    assert caplog.text.count(cause) == 1
    host.profiles.write_text("")
    with pytest.raises(TaskRuntimeError, match=cause):
        await loader.ensure()


@FAULTS
async def test_remedy_of_doctor_works_without_a_restart(
    host: Host, tmp_path: Path, script: str, cause: str
) -> None:
    host.enable_apparmor(script)
    loader = ProfileLoader()
    with pytest.raises(TaskRuntimeError):
        await loader.ensure()
    (found,) = check_apparmor("node", tmp_path)
    assert found.severity is Severity.ERROR
    assert cause in found.cause

    load = f"printf '{LISTED}' >{host.profiles}"
    host.install_parser(f'case "$*" in *--skip-kernel-load*) ;; *) {load} ;; esac')
    assert [it.severity for it in check_apparmor("node", tmp_path)] == [Severity.OK]
    assert host.profiles.read_text() == ""
    assert await loader.ensure()
    assert host.profiles.read_text() == LISTED
