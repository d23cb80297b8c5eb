"""A restored backup does not undo a later move of a volume."""

from __future__ import annotations

import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from cluster.volumes.catalog import data_directory
from tests.e2e.lab import local_cluster, short_directory, wait_until
from tests.e2e.node_control import hivewire as run
from tests.simulation.scenarios.backups import back_up
from tests.support.clusters.local import LocalCluster
from tests.support.prerequisites import LOCAL_CLUSTER, requires

pytestmark = [requires(LOCAL_CLUSTER), pytest.mark.slow]


def test_older_backup_does_not_start_a_replica_on_its_stale_copy(tmp_path: Path) -> None:
    with local_cluster(short_directory(), managers=1, workers=1) as layout:
        manager = partial(run, layout, "m1")

        def starts(node: str) -> int:
            log = data_directory(layout.data_root(layout.node(node)), "data") / "log"
            return len(log.read_text()) if log.exists() else 0

        manager("node update --availability pause m1")
        create = "service create -d --name db --stop-grace-period 0s --mount src=data,dst=/mnt"
        manager(f"{create} host sh -c", "echo >>/mnt/log; exec sleep 600")
        wait_until("it starts", lambda: starts("w1") == 1)
        manager("node update --availability active m1")
        restore = back_up(LocalCluster.of(layout))
        manager("volume move data m1")
        wait_until("it has moved", lambda: starts("m1") == 2)
        manager("swarm leave --force")
        restored = manager(restore)
        assert "volume data is bound to w1, but m1 has a copy" in restored
        wait_until(
            "it is tried",
            lambda: starts("w1") > 1 or "was moved" in manager("service ps --no-trunc db"),
        )
        assert starts("w1") == 1
        manager("service scale db=0")
        socket = layout.socket(layout.node("m1"))
        (remedy,) = re.findall("`(hivewire volume export .*)`", restored)
        program = f"{sys.executable} -m cluster.cli.main -H unix://{socket}"
        remedy = remedy.replace("data.tar", "$0").replace("hivewire", program)
        subprocess.run(["sh", "-c", f"{remedy} --force", tmp_path / "data.tar"], check=True)
        manager("service scale -d db=1")
        wait_until("it starts with the current data", lambda: starts("m1") == 3)
