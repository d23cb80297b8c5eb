"""Secrets and configs through the Docker CLI, for host processes and for containers."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.formats.local_cluster import Layout
from tests.e2e.docker_cli import FAST, Docker
from tests.e2e.lab import wait_until
from tests.support import live_files
from tests.support.prerequisites import CLUSTER_CONTAINERS, DOCKER, LOCAL_CLUSTER, requires

pytestmark = [
    pytest.mark.promise("secret-storage"),
    requires(LOCAL_CLUSTER, DOCKER),
    pytest.mark.shared_cluster,
]
IS_ROOT = os.geteuid() == 0
QUICK = ("--update-monitor", "500ms", "--stop-grace-period", "500ms")
DATA = "never-on-a-disk"
SHOW = (
    "for f in key {key}; do wc -c < /run/secrets/$f; done; "
    "ls -l /srv/page | while read mode _; do echo $mode; done; cat /srv/page {second}; sleep 1000"
)


@pytest.mark.parametrize(
    "image", ["host", pytest.param("alpine", marks=requires(CLUSTER_CONTAINERS))]
)
def test_tasks_read_secrets_and_configs_and_receive_updates(
    docker: Docker, layout: Layout, tmp_path: Path, image: str
) -> None:
    key, page = f"key-{image}", f"page-{image}"
    # A rootless node cannot add a mount point to the host's `/`.
    second = f"target=/{page}" if IS_ROOT else f"target=/srv/{page}"
    (tmp_path / "key").write_text(DATA)
    (tmp_path / "page").write_text('{{.Service.Name}} {{env "X"}}\n')
    first = docker("secret", "create", "--label", "a=b", key, str(tmp_path / "key"))
    docker("config", "create", "--template-driver", "golang", page, str(tmp_path / "page"))
    docker(
        "service", "create", *FAST, *QUICK, "--name", image, "--mode", "global", "--env", "X=y",
        "--secret", f"source={key},target=key,mode=0444", "--secret", key,
        "--config", f"source={page},target=/srv/page,mode=0555",
        "--config", f"source={page},{second}",
        image, "sh", "-c", SHOW.format(key=key, second=second.removeprefix("target=")),
    )  # fmt: skip
    shown = [str(len(DATA)), str(len(DATA)), "-r-xr-xr-x", f"{image} y", f"{image} y"]
    assert wait_until("both nodes show the files", lambda: logged(docker, image, shown))
    assert "is in use by the following service" in docker("secret", "rm", key, code=1)

    hivewire(layout, "secret", "update", "-q", key, "-", stdin=f"{DATA}-2")
    shown[:2] = [str(len(DATA) + 2)] * 2
    assert wait_until("both nodes have the new secret", lambda: logged(docker, image, shown))
    assert hivewire(layout, "secret", "update", "-q", "--rollback", key) == first
    assert not written_below(layout.directory, DATA.encode())
    docker("service", "rm", image)
    docker("secret", "rm", key, f"{key}@2")
    docker("config", "rm", page)


def logged(docker: Docker, service: str, lines: list[str]) -> bool:
    """Return whether a task on each of the two nodes has written exactly these lines."""
    tasks: dict[str, list[str]] = {}
    for line in docker("service", "logs", service).splitlines():
        task, _, text = line.partition("|")
        tasks.setdefault(task, []).append(text.strip())
    return list(tasks.values()).count(lines) == len(("m1", "w1"))


def hivewire(layout: Layout, *arguments: str, stdin: str = "") -> str:
    host = f"unix://{layout.socket(layout.nodes[0])}"
    command = [sys.executable, "-m", "cluster.cli.main", "-H", host, *arguments]
    done = subprocess.run(
        command, input=stdin, capture_output=True, text=True, check=True, timeout=60
    )
    return done.stdout.splitlines()[0]


def written_below(directory: Path, data: bytes) -> list[Path]:
    """Return the files that hold `data`."""
    return [path for path, content in live_files.contents(directory).items() if data in content]
