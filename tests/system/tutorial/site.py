"""A lab whose manager accepts SSH logins, and a workstation that builds images for it.

The manager has the programs of the package on its PATH, but no Docker CLI. The user `admin` is in
the socket's group, and `guest` is not.
"""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.e2e.lab import wait_until
from tests.support.clusters.base import COMMAND_TIMEOUT_S, HIVEWIRE, run
from tests.support.walkthrough import CHECKOUT
from tests.system.applications.lab import Lab, Node, running_lab

NODE = "node1.example.com"
HOST = f"ssh://admin@{NODE}"
HARDENED_PORT = 2222
"""A second port of the SSH server, on which all forwarding is prohibited."""
LIMITED_PORT = 2223
"""A third port, which also allows only a few sessions per login."""
_USERS = """
admin:*:61001:61001::/:/bin/sh
guest:*:61002:61002::/:/bin/sh
sshd:*:61003:61003::/:/bin/false
"""
_SSHD_CONFIG = f"""
Port 22
Port {HARDENED_PORT}
Port {LIMITED_PORT}
HostKey /run/lab/key
AuthorizedKeysFile /run/lab/key.pub
KexAlgorithms curve25519-sha256
PidFile none
StrictModes no
SetEnv PATH=/run/lab/bin PYTHONDONTWRITEBYTECODE=1
Match LocalPort {HARDENED_PORT}
    DisableForwarding yes
Match LocalPort {LIMITED_PORT}
    DisableForwarding yes
    MaxSessions 4
"""


@dataclass(frozen=True)
class Site:
    """A running cluster, and the environment of a user who reaches it with SSH."""

    lab: Lab
    directory: Path
    env: dict[str, str]

    def run(self, script: str, *, cwd: Path | None = None, status: int = 0) -> str:
        """Run a shell script on the workstation, check its status, and return its output."""
        done = subprocess.run(
            ["sh", "-ec", f"exec 2>&1; {script}"],
            cwd=cwd or self.directory,
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == status, f"{script}\n{done.stdout}"
        return done.stdout.strip()

    def logins(self) -> int:
        """Return the number of successful SSH authentications so far."""
        return self.lab["m1"].path("/run/lab/log").read_text().count("Accepted publickey")


@contextmanager
def running_site(directory: Path, workers: int) -> Generator[Site]:
    """Run a manager and its workers during the block. `directory` belongs to the workstation."""
    with running_lab(workers=workers) as lab:
        manager = lab["m1"]
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key")
        _install(manager, directory / "key")
        manager.stop_daemon()
        manager.start_daemon("--socket-group=hivewire")
        manager.run(f"{shutil.which('sshd')} -f /run/lab/sshd_config -E /run/lab/log")
        wait_until("sshd listens", lambda: manager.run("ss -Htln sport 22"))
        yield Site(lab, directory, _workstation(manager, directory))


def _install(node: Node, key: Path) -> None:
    """Add the users and the programs, in the node's own mount namespace."""
    files = node.path("/run/lab")
    (files / "bin").mkdir(parents=True)
    for path in (key, key.with_suffix(".pub")):
        shutil.copy(path, files)
    (files / "sshd_config").write_text(_SSHD_CONFIG)
    (files / "passwd").write_text(Path("/etc/passwd").read_text().partition("\n")[0] + _USERS)
    (files / "group").write_text("root:x:0:\nhivewire:x:61000:admin\n")
    shutil.copy(CHECKOUT / "deploy/package/docker-stand-in", files / "bin/docker")
    (files / "bin/hivewire").symlink_to(HIVEWIRE)
    (files / "bin/cat").symlink_to("/bin/cat")
    node.run("mkdir /run/sshd; for f in passwd group; do mount --bind /run/lab/$f /etc/$f; done")
    _expose(node, CHECKOUT, Path(sys.prefix), Path(sys.base_prefix))


def _expose(node: Node, *paths: Path) -> None:
    """Let all users of a node reach directories that are below a private one, such as /root."""
    for parent in sorted({parent for path in paths for parent in path.resolve().parents}):
        if not parent.stat().st_mode & 0o001:
            node.run(
                f"cd {shlex.quote(str(parent))}; copy=$(mktemp -d -p /run); chmod 755 $copy;"
                ' for it in $(find . -mindepth 1 -maxdepth 1 -type d); do mkdir "$copy/$it";'
                ' mount --rbind "$it" "$copy/$it"; done; mount --rbind $copy "$PWD"'
            )


def _workstation(manager: Node, directory: Path) -> dict[str, str]:
    """Configure ssh and buildah in a directory, and return the environment that selects it."""
    (directory / "known_hosts").write_text(f"* {(directory / 'key.pub').read_text()}")
    (directory / "ssh_config").write_text(
        f"Include {directory}/*.ssh\nHostName {manager.address}\nIdentityFile {directory}/key\n"
        f"UserKnownHostsFile {directory}/known_hosts\nBatchMode yes\n"
    )
    (directory / "bin").mkdir()
    # ssh finds its configuration through /etc/passwd, not through HOME.
    ssh = directory / "bin/ssh"
    ssh.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {directory}/ssh_config "$@"\n')
    ssh.chmod(0o755)
    (directory / "storage.conf").write_text(
        f'[storage]\ndriver = "vfs"\ngraphroot = "{directory}/images"\n'
        f'runroot = "{directory}/run"\n'
    )
    return {
        "PATH": f"{directory}/bin:{sys.prefix}/bin:{os.environ['PATH']}",
        "HOME": str(directory),
        "HIVEWIRE_BUILDER": "buildah",  # never a Docker Engine of the host that runs the tests
        "BUILDAH_ISOLATION": "chroot",
        "CONTAINERS_STORAGE_CONF": str(directory / "storage.conf"),
        "CONTAINERS_REGISTRIES_CONF": str(manager.log.with_name("registries.conf")),
    }
