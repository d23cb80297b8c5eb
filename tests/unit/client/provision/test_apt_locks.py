"""Installers wait for the locks of apt and dpkg. The real programs run on private directories."""

import fcntl
import runpy
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from cluster.client.errors import CliError
from cluster.client.provision import host
from cluster.client.provision.ssh import RemoteShell
from tests.runner.files import CHECKOUT
from tests.support.prerequisites import program, requires

pytestmark = [requires(program("apt-get")), pytest.mark.usefixtures("root")]
LISTS = "var/lib/apt/lists/lock"
LOCKS = [LISTS, "var/cache/apt/archives/lock", "var/lib/dpkg/lock-frontend", "var/lib/dpkg/lock"]
SERVER = RemoteShell("server", ("sh", "-c", 'exec sh -c "$3"', "ssh"))


def hold(path: Path):
    file = path.open("w")
    fcntl.lockf(file, fcntl.LOCK_EX)
    return file


def clock_that_releases(lock) -> SimpleNamespace:
    return SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: lock.close())


@pytest.mark.parametrize("name", LOCKS)
def test_machine_waits_for_lock_and_says_so(root: Path, name: str, monkeypatch, capsys) -> None:
    with hold(root / name) as lock:
        monkeypatch.setattr(host, "time", clock_that_releases(lock))
        host._update_lists(SERVER)
        assert lock.closed
    assert "server: waiting for another package manager" in capsys.readouterr().out


def test_machine_waits_when_dpkg_names_the_holder(root: Path, monkeypatch) -> None:
    """Debian 13's dpkg names the program, where that of Debian 12 says "another process"."""
    error = "dpkg: error: dpkg frontend lock was locked by /usr/bin/apt-get process with pid 7"
    lock = SimpleNamespace(close=(root / "free").touch)
    monkeypatch.setattr(host, "time", clock_that_releases(lock))
    host._run_unlocked(SERVER, f"[ -e {root}/free ] || {{ echo {error} >&2; exit 2; }}")
    assert (root / "free").exists()


def test_machine_names_the_holder_when_it_gives_up(root: Path, monkeypatch) -> None:
    monkeypatch.setattr(host, "LOCK_TIMEOUT_S", 0)
    with hold(root / LISTS), pytest.raises(CliError, match="held by process"):
        host._update_lists(SERVER)


def test_machine_ignores_only_a_failing_repository(root: Path, capsys) -> None:
    sources = root / "etc/apt/sources.list"
    sources.write_text(f"deb file:{root}/missing stable main\n")
    host._update_lists(SERVER)
    assert "continuing with outdated package lists" in capsys.readouterr().out
    sources.write_text("nonsense\n")
    with pytest.raises(CliError, match="Malformed line"):
        host._update_lists(SERVER)


def test_setup_waits_for_lock_and_says_so(root: Path, capsys) -> None:
    run_unlocked = runpy.run_path(str(CHECKOUT / "deploy/setup"))["run_unlocked"]
    with hold(root / LISTS) as lock:
        run_unlocked.__globals__["time"] = clock_that_releases(lock)
        run_unlocked(["apt-get", "update"])
        assert lock.closed
    assert "Waiting for another package manager" in capsys.readouterr().out


def test_cloud_init_waits_for_lock_and_says_so(root: Path) -> None:
    (file,) = yaml.safe_load((CHECKOUT / "deploy/cloud-init.yaml").read_text())["write_files"]
    update, found, _ = file["content"].partition("command -v curl")
    assert found
    command = ["sh", "-c", f"sleep() {{ read -r _; }}\n{update}"]
    pipe = subprocess.PIPE
    with (
        hold(root / LISTS) as lock,
        subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as script,
    ):
        assert "waiting for another package manager\n" in script.stdout
        lock.close()
        script.communicate("\n")
    assert script.returncode == 0
