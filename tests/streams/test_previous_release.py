"""The current client with daemons of the previous release, which confirm no stream."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster.local.lifecycle import start, stop
from tests.e2e import lab
from tests.support import previous_release
from tests.support.daemon_logs import kept_on_failure
from tests.support.prerequisites import CLUSTER_CONTAINERS, requires

pytestmark = requires(CLUSTER_CONTAINERS)


def test_service_run_is_refused_and_its_remedy_works(tmp_path: Path) -> None:
    def run(line: str) -> subprocess.CompletedProcess[str]:
        host = lab.api_of(layout, "m1").address
        command = [sys.executable, "-m", "cluster.cli.main", "-H", host, *line.split()]
        return subprocess.run(command, input="rows", capture_output=True, text=True, check=False)

    python, code = tmp_path / "python", previous_release.unpack(tmp_path / "old")
    python.write_text(f'#!/bin/sh\nPYTHONPATH={code} exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "executable", str(python))
            layout = start(lab.short_directory(), 1, 1, progress=lambda _: None, shared=[code])
        stack.callback(stop, layout)
        stack.enter_context(kept_on_failure(layout.directory))
        assert previous_release.RELEASE in run("version").stdout
        run("service create --name db --constraint node.role==worker host sleep 999")
        assert "too old for `service run`" in run("service run db true").stderr
        refused = run("service run --volumes read-only db true")
        assert refused.returncode == 1
        assert "use `hivewire exec`" in refused.stderr
        assert "db-run" not in run("service ls").stdout
        done = run("exec -i db cat")
        assert (done.returncode, done.stdout) == (0, "rows")
        assert "until the task's node is upgraded" in done.stderr
        assert run("exec -t db echo rows").stdout == "rows\n"
