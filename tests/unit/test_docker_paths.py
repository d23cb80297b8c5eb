"""The package's link at Docker's socket path. `tests/machines` covers the systemd unit."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "deploy/package"


def test_upgrade_keeps_the_link_until_docker_is_installed(tmp_path: Path) -> None:
    """Deleting the link would unmount the API socket in tasks that also mount /run."""
    assert "try-reload-or-restart hivewire-docker" in (PACKAGE / "after-install").read_text()
    assert "ExecReload=" in (PACKAGE / "hivewire-docker.service").read_text()
    text = (PACKAGE / "docker-paths").read_text()
    for path in ("/run/docker.sock", "/usr/bin/docker", "/snap"):
        text = text.replace(path, f"{tmp_path}/{Path(path).name}")
    (tmp_path / "docker").touch()
    for name in ("sh", "dirname", "readlink", "rm", "head", "grep", "ln"):
        (tmp_path / name).symlink_to(str(shutil.which(name)))
    command = ["sh", "-c", text, "docker-paths", "add"]
    link, environment = tmp_path / "docker.sock", {"PATH": str(tmp_path)}

    subprocess.run(command, env=environment, check=True)
    os.link(link, tmp_path / "original", follow_symlinks=False)
    subprocess.run(command, env=environment, check=True)
    assert link.lstat().st_nlink == 2

    (tmp_path / "dockerd").symlink_to("sh")
    subprocess.run(command, env=environment, check=True)
    assert not link.is_symlink()
