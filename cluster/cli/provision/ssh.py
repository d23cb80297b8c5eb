"""Runs commands as root on another machine, with the system's ssh and, where needed, sudo.

Keys, known hosts and jump hosts are those of the user's ssh configuration.

Invariants: all commands share one connection, so ssh asks for a password once. Secrets travel on
standard input, never as arguments.
"""

from __future__ import annotations

import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from cluster.client.errors import CliError

_OPTIONS = (
    "ControlMaster=auto",
    "ControlPersist=60",
    "ConnectTimeout=15",
    "ServerAliveInterval=15",
)
_SSH_FAILED = 255
"""Exit status of ssh itself (ssh(1))."""
_MARKER = "hivewire-output:"
"""Separates a command's output from what the login shell's start-up files print."""
_PRELUDE = f"export LC_ALL=C.UTF-8; unset DOCKER_HOST HIVEWIRE_HOST; printf {_MARKER}"
_ERROR_LINES_MAX = 20


@dataclass(frozen=True, slots=True)
class CommandResult:
    """How a remote command ended."""

    status: int
    output: str
    errors: str


@dataclass(frozen=True, slots=True)
class RemoteShell:
    """A shell on another machine; `connect` makes one."""

    name: str
    """As the user gave it: `[user@]host`."""
    ssh: tuple[str, ...]
    sudo: tuple[str, ...] = ()
    password: bytes = field(default=b"", repr=False)
    """The line that sudo reads before each command; empty: it reads none."""

    def run(self, script: str, stdin: bytes = b"") -> str:
        """Return what a script for sh prints.

        Raises:
            Failure: it failed, or ssh did.
        """
        result = self.attempt(script, stdin)
        if result.status:
            lines = f"{result.output}\n{result.errors}".strip().splitlines()[-_ERROR_LINES_MAX:]
            raise self.failure("\n".join(lines) or f"exit status {result.status} of: {script}")
        return result.output

    def attempt(self, script: str, stdin: bytes = b"") -> CommandResult:
        """Return how a script for sh ended.

        Raises:
            Failure: ssh failed.
        """
        command = shlex.join([*self.sudo, "sh", "-ec", f"{_PRELUDE}; {script}"])
        done = subprocess.run(
            [*self.ssh, "--", self.name, command],
            input=self.password + stdin,
            capture_output=True,
            check=False,
        )
        errors = done.stderr.decode(errors="replace").strip()
        if done.returncode == _SSH_FAILED:
            raise self.failure(f"ssh failed: {errors or 'the connection was lost'}")
        output = done.stdout.decode(errors="replace").split(_MARKER, 1)[-1]
        return CommandResult(done.returncode, output.strip(), errors)

    def failure(self, text: str) -> CliError:
        """Return an error that names this machine."""
        return CliError(f"{self.name}: {text}")


@contextmanager
def connect(
    name: str, arguments: Sequence[str], ask_password: Callable[[], str]
) -> Generator[RemoteShell]:
    """Lend root's shell on `[user@]host`.

    arguments: for ssh; they override ours. ask_password: is called if sudo wants one.

    Raises:
        Failure: no connection, or the user cannot become root.
    """
    if shutil.which("ssh") is None:
        raise CliError("this machine has no ssh: install the package openssh-client")
    # Not in TMPDIR: a socket's path has at most 107 bytes.
    with tempfile.TemporaryDirectory(prefix="hivewire-", dir="/tmp") as directory:
        options = (f"-o{option}" for option in _OPTIONS)
        ssh = ("ssh", *arguments, "-T", "-S", f"{directory}/ssh", *options)
        try:
            yield _become_root(RemoteShell(name, ssh), ask_password)
        finally:
            subprocess.run([*ssh, "-O", "exit", "--", name], capture_output=True, check=False)


def _become_root(user: RemoteShell, ask_password: Callable[[], str]) -> RemoteShell:
    if user.run("id -u") == "0":
        return user
    if user.attempt("command -v sudo").status:
        raise user.failure("this user is not root, and there is no sudo: log in as root")
    # With -k sudo asks every time or never, so a password cannot end up as a command's input.
    root = replace(user, sudo=("sudo", "-k", "-n"))
    if root.attempt("true").status:
        password = f"{ask_password()}\n".encode()
        root = replace(user, sudo=("sudo", "-k", "-S", "-p", ""), password=password)
        root.run("true")
    return root
