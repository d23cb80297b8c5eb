"""Connects to a remote daemon's Unix socket through the user's own `ssh` program.

One ssh process authenticates once, and forwards a private local socket to the daemon's socket. If
that socket does not answer, each connection runs `hivewire dial-stdio` on the host instead, over
the same SSH connection. That is slower, but works where the server prohibits forwarding, finds a
rootless daemon, and explains why a socket cannot be opened.

Invariant: ssh does not outlive this process, because its remote command ends with its input.
"""

import atexit
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import IO

from cluster.client.connection.concurrency import ReadThread
from cluster.client.connection.ssh_address import SshAddress
from cluster.client.connection.ssh_config import read_ssh_config, session_options
from cluster.client.connection.termination import call_before_termination
from cluster.client.errors import DaemonUnreachableError
from cluster.linux.default_paths import SYSTEM_API_SOCKET

_EXIT_TIMEOUT_S = 5.0
_POLL_PERIOD_S = 0.01
_ERROR_LINES_MAX = 5
_COMMAND_NOT_FOUND = 127
_PING = b"HEAD /_ping HTTP/1.0\r\n\r\n"
_OPTIONS = (
    "-T", "-a", "-x", "-k",  # the node gets no terminal, SSH agent, X11 display or Kerberos ticket
    "-oRemoteCommand=none", "-oExitOnForwardFailure=no", "-oServerAliveInterval=15",
)  # fmt: skip


@cache
def shared_tunnel(address: SshAddress) -> SshTunnel:
    """Return this process's tunnel to an address. It is closed when the process exits."""
    tunnel = SshTunnel(address)
    atexit.register(tunnel.close)
    call_before_termination(tunnel.close)
    return tunnel


class SshTunnel:
    """An SSH connection that carries any number of API connections. Thread-safe.

    It is opened on first use, and opened again if it is lost.
    """

    def __init__(self, address: SshAddress) -> None:
        self._address = address
        # Not in TMPDIR: a socket's path has at most 107 bytes.
        self._directory = Path(tempfile.mkdtemp(prefix="hivewire-", dir="/tmp"))
        self._socket = self._directory / "api"
        self._forward = f"-L{self._socket}:{address.socket or SYSTEM_API_SOCKET}"
        self._lock = threading.Lock()
        self._sharing: list[str] = []
        self._session: list[str] = []
        self._ssh: subprocess.Popen[bytes] | None = None
        self.is_forwarded: bool | None = None
        """Whether the forwarded socket works, or None until the daemon has answered."""

    def connect(self) -> socket.socket:
        """Return a blocking connection to the daemon, which supports `shutdown(SHUT_WR)`.

        Raises:
            DaemonUnreachableError: If ssh fails, or the daemon's socket cannot be opened.
            OSError: If ssh has just exited.
        """
        with self._lock:
            if self._ssh is None or self._ssh.poll() is not None:
                self._log_in()
            if self.is_forwarded is None:
                self.is_forwarded = self._probe()
            is_forwarded = self.is_forwarded
        return self._connect_forwarded() if is_forwarded else self._dial(subprocess.DEVNULL)[0]

    def close(self) -> None:
        """End the SSH session and remove the local sockets."""
        if self._ssh is not None and self._ssh.stdin is not None:
            if not self._sharing:  # the user's own connection stays open, and would keep listening
                cancel = self._command("-O", "cancel", self._forward)
                subprocess.run(cancel, capture_output=True, check=False)
            self._ssh.stdin.close()
            if self._sharing:
                self._ssh.terminate()  # at a password prompt, it first restores the terminal
                with suppress(subprocess.TimeoutExpired):
                    self._ssh.wait(_EXIT_TIMEOUT_S)
        shutil.rmtree(self._directory, ignore_errors=True)

    def _command(self, *options: str) -> list[str]:
        timeout = f"-oConnectTimeout={self._address.timeout_s}"
        common = [*_OPTIONS, *self._session, timeout, *self._sharing]
        return ["ssh", *common, *options, *self._address.arguments()]

    def _log_in(self) -> None:
        """Start ssh, and wait until it has authenticated. It prompts on the terminal if needed."""
        if shutil.which("ssh") is None:
            raise DaemonUnreachableError("ssh is not on PATH: install the package openssh-client")
        log, control = self._directory / "log", self._directory / "control"
        for path in (self._socket, log, control):
            path.unlink(missing_ok=True)
        self.is_forwarded = None
        config = read_ssh_config(self._address.arguments())
        self._session = session_options(config)
        # If the SSH configuration shares connections, that may save the login.
        has_own_sharing = "controlpath" in config and config.get("controlmaster") == "auto"
        self._sharing = [] if has_own_sharing else ["-S", str(control)]
        master = ["-oControlMaster=yes", "-oControlPersist=no"] if self._sharing else []
        # Ctrl-C also ends ssh. A request that cleans up afterward must not ask for a password.
        is_exiting = isinstance(sys.exception(), KeyboardInterrupt | SystemExit)
        is_helper = isinstance(threading.current_thread(), ReadThread)
        batch = ["-oBatchMode=yes"] if is_exiting or is_helper else []
        # If the user's configuration cleared our forwarding, the wait below would never end.
        forward = ("-oClearAllForwardings=no", self._forward)
        command = [*self._command(*master, *batch, "-E", str(log), *forward), "cat"]
        self._ssh = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
        while self._ssh.poll() is None:
            with suppress(OSError), self._connect_forwarded():
                return
            time.sleep(_POLL_PERIOD_S)
        reason = _last_lines(log.read_bytes()) if log.exists() else ""
        raise self._failure(reason or f"ssh exited with status {self._ssh.returncode}")

    def _probe(self) -> bool:
        """Return true if the daemon answers through forwarding, or false if through `dial-stdio`.

        Raises:
            DaemonUnreachableError: If it does not answer at all.
        """
        response = _ping(self._connect_forwarded(), self._address.timeout_s)
        if response is None:  # for example, a shared connection to a host that is now down
            raise self._failure("the daemon does not respond")
        if response.startswith(b"HTTP/"):
            return True
        with tempfile.TemporaryFile() as errors:
            connection, process = self._dial(errors)
            response = _ping(connection, self._address.timeout_s) or b""
            if response.startswith(b"HTTP/"):
                return False
            with suppress(subprocess.TimeoutExpired):
                process.wait(_EXIT_TIMEOUT_S)
            process.kill()
            errors.seek(0)
            reason = _last_lines(errors.read())
        if process.returncode == _COMMAND_NOT_FOUND:
            reason = "hivewire is not installed there, or is not on the PATH of SSH sessions"
        elif response and not reason:
            reason = "the login shell is disabled, or its startup files print text"
        raise self._failure(reason or "the daemon does not respond")

    def _connect_forwarded(self) -> socket.socket:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.connect(str(self._socket))
            return connection.dup()

    def _dial(self, errors: IO[bytes] | int) -> tuple[socket.socket, subprocess.Popen[bytes]]:
        host = ["--host", f"unix://{self._address.socket}"] if self._address.socket else []
        ssh = self._command("-oControlMaster=no", "-oClearAllForwardings=yes")
        ours, theirs = socket.socketpair()
        with theirs:
            process = subprocess.Popen(
                [*ssh, shlex.join(["hivewire", *host, "dial-stdio"])],
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                stderr=errors,
            )
        threading.Thread(target=process.wait, daemon=True).start()
        return ours, process

    def _failure(self, reason: str) -> DaemonUnreachableError:
        return DaemonUnreachableError(
            f"failed to connect to {self._address.host} with SSH: {reason}"
        )


def _ping(connection: socket.socket, timeout_s: float) -> bytes | None:
    """Send a request and close the connection. Return the response's start, or None on timeout."""
    try:
        with connection, connection.makefile("rb") as response:
            connection.settimeout(timeout_s)
            connection.sendall(_PING)
            return response.read(len(b"HTTP/"))
    except OSError as error:
        return None if isinstance(error, TimeoutError) else b""


def _last_lines(output: bytes) -> str:
    return "\n".join(output.decode(errors="replace").strip().splitlines()[-_ERROR_LINES_MAX:])
