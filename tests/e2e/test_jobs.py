"""A stack's jobs on real daemons: deployment, runs, logs and failures."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.cli.main import main
from cluster.local.layout import Layout
from tests.prerequisites import CLUSTER_CONTAINERS, requires

pytestmark = [requires(CLUSTER_CONTAINERS), pytest.mark.slow]
STACK = """
jobs:
  backup:
    image: alpine
    command: [sh, -c, "cat /run/secrets/key; {then}"]
    secrets: [key]
    stop_grace_period: 1ms
    triggers: {{schedule: ["0 0 29 2 *"]}}
secrets:
  key: {{file: key}}
"""


def test_job_runs_on_request_and_survives_a_deployment(layout: Layout, tmp_path: Path) -> None:
    def hivewire(line: str, code: int = 0) -> str:
        arguments = ["-H", f"unix://{layout.socket(layout.nodes[0])}", *shlex.split(line)]
        result = CliRunner().invoke(main, arguments)
        assert result.exit_code == code, result.output
        return result.output

    def deploy(then: str) -> None:
        (tmp_path / "compose.yaml").write_text(STACK.format(then=then))
        hivewire(f"stack deploy --detach -c {tmp_path}/compose.yaml st")

    (tmp_path / "key").write_text("saved\n")
    deploy("exit 3")
    assert hivewire("job ls --format '{{.State}} {{.LastRun}}'") == "idle never\n"
    assert hivewire("job run st_backup", code=3).startswith("saved\n")
    assert "st_backup has failed in its last run" in hivewire("doctor", code=1)

    deploy("sleep 1000")
    hivewire("job run --detach st_backup")
    deploy("true")
    assert "has not ended" in hivewire("job run st_backup", code=1)
    hivewire("job stop st_backup")

    assert hivewire("job run st_backup") == "saved\n"
    assert hivewire("job logs st_backup").count("==>") == 3
    assert "PROBLEM" not in hivewire("service ls")
