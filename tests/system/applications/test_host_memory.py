"""A host that runs out of memory says so before a kill, and loses its database last."""

import os
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.runtime.cgroups import PARENT, Cgroups
from tests.support.remedies import remedied, wait_for_remedy
from tests.system.applications.lab import Node, running_lab

CREATE = "service create --detach --stop-grace-period 0s"


@pytest.fixture
def host() -> Iterator[tuple[Node, Path]]:
    """Yield a node, and the file that limits the memory of all its tasks."""
    cgroups = Cgroups.detect()
    tasks = cgroups.memory_group()
    if cgroups.version == 2:
        with running_lab(workers=0) as lab:
            yield lab["m1"], tasks / "memory.max"
            (tasks / "memory.max").write_text("max")
        return
    own = tasks / f"host{os.getpid()}"
    own.mkdir()

    def prepare(node: Node) -> None:
        node.daemon_wrapper = ("sh", "-c", f'echo $$ >{own}/cgroup.procs; exec "$@"', "sh")

    with running_lab(workers=0, prepare=prepare) as lab:
        yield lab["m1"], own / PARENT / "memory.limit_in_bytes"
    for group, _, _ in own.walk(top_down=False):
        group.rmdir()


def holding(mib: int) -> str:
    return "host sh -c " + shlex.quote(f"exec dd if=/dev/zero of=/dev/null bs={mib}M")


@pytest.mark.remedy("doctor/memory", "reason/host-out-of-memory")
def test_shortage_is_the_hosts_and_ends_with_more_memory(host: tuple[Node, Path]) -> None:
    node, limit = host
    limit.write_text("180M")
    database = f"--name db --limit-cpu 0.1 --mount src=data,dst=/data {holding(155)}"
    node.hivewire(f"{CREATE} {database}")
    assert "the largest tasks are db.1" in wait_for_remedy(node, "memory", "Add memory").text
    wait_for_remedy(node, "low-resources", "MemoryPressure")
    pids = node.run("pgrep -f '^dd .*bs=155M'")

    node.hivewire(f"{CREATE} --name web --limit-cpu 0.1 {holding(50)}")
    with remedied(node, "replica-failed", "the host ran out of memory") as remedy:
        assert "Add memory to the node" in remedy.text
        limit.write_text("400M")
    assert node.run("pgrep -f '^dd .*bs=155M'") == pids
