"""Runs commands as root on a remote host, using the system's ssh and, if necessary, sudo.

Keys, known hosts and jump hosts come from the user's SSH configuration.

Invariants: all commands share one connection, so ssh prompts for a password at most once. Secrets
are sent on standard input, never as arguments.
"""

import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from cluster.client.connection.ssh_config import read_ssh_config, session_options
from cluster.client.errors import CliError
from cluster.linux.default_paths import SYSTEM_API_SOCKET

_OPTIONS = (
    "RemoteCommand=none",  # with the user's, such as `tmux attach`, ssh refuses any other command
    "ControlMaster=auto",
    "ControlPersist=30m",  # the connection is idle while the client assembles a package
    "ConnectTimeout=15",
    "ServerAliveInterval=15",
)
_ISOLATION = ("-T", "-a", "-x", "-k", "-oClearAllForwardings=yes")
"""The host is untrusted: it gets no terminal, SSH agent, X11 display, Kerberos ticket or port."""
_SSH_FAILED = 255
"""Exit status that indicates a failure of ssh itself (ssh(1))."""
_MARKER = "hivewire-output:"
"""Separates a command's output from any output of the login shell's startup files."""
_PRELUDE = f"export LC_ALL=C.UTF-8 HIVEWIRE_HOST=unix://{SYSTEM_API_SOCKET}; printf {_MARKER}"
"""Selects the host's own daemon, whatever root's environment and default context are."""
_ERROR_LINES_MAX = 20


@dataclass(frozen=True, slots=True)
class CommandResult:
    """Exit status, standard output and standard error of a remote command."""

    status: int
    output: str
    errors: str


@dataclass(frozen=True, slots=True)
class RemoteShell:
    """Runs shell scripts on a remote host over SSH. Use `connect` to create one."""

    name: str
    """SSH destination as given by the user: `[user@]host`."""
    ssh: tuple[str, ...]
    sudo: tuple[str, ...] = ()
    password: bytes = field(default=b"", repr=False)
    """Password line that is sent to sudo before each command. Empty if sudo needs no password."""

    def run(self, script: str, stdin: bytes = b"") -> str:
        """Run a `sh` script on the remote host and return its standard output.

        Raises:
            CliError: If the script exits with a nonzero status, or ssh fails.
        """
        return self.output_of(self.attempt(script, stdin), script)

    def output_of(self, result: CommandResult, script: str) -> str:
        """Return the standard output of an `attempt`.

        Raises:
            CliError: If its script has exited with a nonzero status.
        """
        if result.status:
            lines = f"{result.output}\n{result.errors}".strip().splitlines()[-_ERROR_LINES_MAX:]
            raise self.failure("\n".join(lines) or f"exit status {result.status} of: {script}")
        return result.output

    def attempt(self, script: str, stdin: bytes = b"") -> CommandResult:
        """Run a `sh` script on the remote host and return its result, even if it fails.

        Raises:
            CliError: If ssh itself fails.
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
        """Return a `CliError` whose message is prefixed with the remote host's name."""
        return CliError(f"{self.name}: {text}")


@contextmanager
def connect(
    name: str, arguments: Sequence[str], ask_password: Callable[[], str]
) -> Generator[RemoteShell]:
    """Open a shared SSH connection and yield a shell that runs commands as root.

    Args:
        name: SSH destination, `[user@]host`.
        arguments: Additional ssh arguments. They override this module's defaults.
        ask_password: Called once if sudo requires a password.

    Raises:
        CliError: If the connection fails or the user cannot become root.
    """
    if shutil.which("ssh") is None:
        raise CliError("ssh is not on PATH: install the package openssh-client")
    # Not in TMPDIR: a socket's path has at most 107 bytes.
    with tempfile.TemporaryDirectory(prefix="hivewire-", dir="/tmp") as directory:
        options = [f"-o{option}" for option in _OPTIONS]
        options += session_options(read_ssh_config([*arguments, "--", name]))
        ssh = ("ssh", *arguments, *_ISOLATION, "-S", f"{directory}/ssh", *options)
        try:
            yield _become_root(RemoteShell(name, ssh), ask_password)
        finally:
            subprocess.run([*ssh, "-O", "exit", "--", name], capture_output=True, check=False)


def stop_sharing(name: str, arguments: Sequence[str]) -> None:
    """Retire the connection to a host that the user's SSH configuration shares, if there is one.

    It has the groups that the user had when it was opened. Its current sessions continue.
    """
    subprocess.run(["ssh", *arguments, "-O", "stop", "--", name], capture_output=True, check=False)


def _become_root(user: RemoteShell, ask_password: Callable[[], str]) -> RemoteShell:
    if user.run("id -u") == "0":
        return user
    if user.attempt("command -v sudo").status:
        raise user.failure("the user is not root and sudo is not installed: log in as root")
    # With -k, sudo prompts either always or never, so the password cannot reach a command's input.
    root = replace(user, sudo=("sudo", "-k", "-n"))
    if root.attempt("true").status:
        password = f"{ask_password()}\n".encode()
        root = replace(user, sudo=("sudo", "-k", "-S", "-p", ""), password=password)
        root.run("true")
    return root
