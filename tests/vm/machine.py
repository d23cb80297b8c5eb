"""One virtual machine: its disk, its power switch, and a shell.

It boots into the host's own file system, read-only below a tmpfs: what is installed or built here
runs there. `/var/lib/hivewire` is on a disk of its own, which is there again after `power_off`.
Or it boots a system of its own from that disk, and has the host's files in `/host`.

Machine n has the address 10.77.0.n. Its network namespace `outside` is a client on the same wire,
with the address 10.77.0.1n, that reaches the other machines. The wire is a multicast group on the
loopback interface.
"""

from __future__ import annotations

import base64
import os
import shlex
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.vm.kernels import Kernel

SUBNET = "10.77.0"
CPU = "Nehalem,+rdrand,+aes,+pclmulqdq"
"""Emulated in a sixth less time than "max"."""
MEMORY = "768M"
DISK_BYTES = 1 << 28
SYSTEM_DISK_BYTES = 1 << 30
BOOT_S = 240.0
"""On a crowded host; on an idle one 15."""
COMMAND_S = 600.0
"""On a crowded host, for a package with a thousand files; most take a second."""
CHECKOUT = Path(__file__).parents[2]
FILE_SERVERS = (Path("/usr/libexec/virtiofsd"), Path("/usr/lib/qemu/virtiofsd"))
"""Debian 13's, and Debian 12's."""


class MachineError(AssertionError):
    """A machine did not boot or answer, or a command in it failed."""


class Machine:
    """One virtual machine, off until `power_on`."""

    def __init__(
        self, number: int, directory: Path, wire: int, kernel: Kernel, system: Path | None = None
    ) -> None:
        """Make its disk.

        wire: a port of the loopback interface, the same for all that shall meet.
        system: the files of a system of its own, with systemd and busybox.
        """
        self.name = f"vm{number}"
        self.address = f"{SUBNET}.{number}"
        self.outside = f"{SUBNET}.1{number}"
        self._number = number
        self._wire = wire
        self._kernel = kernel
        self._directory = directory / self.name
        self._directory.mkdir()
        self._disk = self._directory / "disk"
        with self._disk.open("wb") as disk:
            disk.truncate(DISK_BYTES if system is None else SYSTEM_DISK_BYTES)
        contents = [] if system is None else ["-d", f"{system}"]
        subprocess.run(["mkfs.ext4", "-q", *contents, self._disk], check=True)
        self._options = "" if system is None else "system=own systemd.getty_auto=no"
        self._running = ExitStack()
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._channel: socket.socket

    def power_on(self) -> None:
        """Begin to boot; `wait_until_booted` ends it."""
        with self._listen("files") as files, self._listen("shell") as shell:
            self._spawn("files", self._file_server(files.fileno()), files.fileno())
            self._spawn("qemu", self._qemu())
            shell.settimeout(BOOT_S)
            self._channel, _ = shell.accept()
        self._running.enter_context(self._channel)
        self._channel.settimeout(BOOT_S)

    def wait_until_booted(self) -> None:
        """Return when the machine takes commands."""
        if self._read_line() != b"ready":
            raise MachineError(f"{self.name} did not boot:\n{self.console()}")

    def power_off(self) -> None:
        """Cut the power: the machine has no time to say goodbye."""
        self._running.close()

    def reboot(self) -> None:
        """Reboot a system of its own through systemd; return when it takes commands again."""
        self.start("sleep 1; systemctl reboot", log="/dev/console")
        self._processes["qemu"].wait(COMMAND_S)  # QEMU exits instead of resetting
        self.power_off()
        self.power_on()
        self.wait_until_booted()

    def run(self, command: str) -> str:
        """Run a shell command as root; return what it printed on both streams.

        One at a time: start what shall go on with `start`.

        Raises:
            MachineError: it failed.
        """
        status, output = self.try_(command)
        if status:
            raise MachineError(f"{self.name}: exit status {status} of: {command}\n{output}")
        return output

    def try_(self, command: str) -> tuple[int, str]:
        """Run a shell command as root; return its exit status and what it printed."""
        self._channel.settimeout(COMMAND_S)
        self._channel.sendall(base64.b64encode(command.encode()) + b"\n")
        answer = self._read_line().split()
        if not answer:
            raise MachineError(f"{self.name} gave no answer to: {command}\n{self.console()}")
        status, size = map(int, answer)
        output = b""
        while len(output) < size:
            output += self._channel.recv(size - len(output))
        return status, output.decode(errors="replace")

    def start(self, command: str, log: str) -> None:
        """Start what goes on; what it prints is appended to `log`, a file in the machine."""
        self.run(f"setsid sh -c {shlex.quote(command)} >>{log} 2>&1 &")

    def processor_s(self) -> float:
        """Return the processor time that QEMU has used since `power_on`."""
        fields = Path(f"/proc/{self._processes['qemu'].pid}/stat").read_text().split()
        return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")  # proc(5)

    def console(self) -> str:
        """Return the last that the kernel said."""
        return (self._directory / "console").read_text(errors="replace")[-3000:]

    def _read_line(self) -> bytes:
        """Return a line without its end, empty if none comes in time."""
        line = b""
        try:
            while not line.endswith(b"\n"):
                byte = self._channel.recv(1)
                if not byte:
                    return b""
                line += byte
        except (TimeoutError, ConnectionError):
            return b""
        return line.strip()

    def _listen(self, name: str) -> socket.socket:
        """Return a unix socket at a path of that name, which QEMU connects to."""
        path = self._directory / name
        path.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(f"{path}")
        listener.listen(1)
        return listener

    def _file_server(self, listener: int) -> list[str]:
        """Return what serves this host's file system, without its other mounts.

        What the project needs is shared wherever it is mounted. A private mount namespace makes the
        share read-only, whatever the guest's kernel asks for.
        """
        root = self._directory / "root"
        root.mkdir(exist_ok=True)
        parts = {Path("/"), CHECKOUT, Path(sys.prefix), Path(sys.base_prefix), self._kernel.modules}
        binds = [f"mount --bind -o ro {part} {root}{part}" for part in sorted(parts)]
        server = next(path for path in FILE_SERVERS if path.exists())
        options = f"-o source={root} -o cache=always -o sandbox=chroot"
        script = "\n".join([*binds, f"exec {server} --fd={listener} {options}"])
        return ["unshare", "--mount", "sh", "-ec", script]

    def _qemu(self) -> list[str]:
        arguments = f"console=ttyS0 quiet panic=-1 mitigations=off {self._options}"
        arguments += f" machine={self._number}"
        network = f"mcast=239.77.0.1:{self._wire},localaddr=127.0.0.1"
        return [
            "qemu-system-x86_64", "-accel", "tcg,thread=multi", "-cpu", CPU,
            "-M", "q35,memory-backend=ram", "-m", MEMORY,
            "-object", f"memory-backend-memfd,id=ram,size={MEMORY},share=on",
            "-nodefaults", "-no-user-config", "-display", "none", "-no-reboot",
            "-kernel", f"{self._kernel.image}", "-initrd", f"{self._kernel.initramfs}",
            "-append", arguments, "-serial", f"file:{self._directory / 'console'}",
            "-chardev", f"socket,id=files,path={self._directory / 'files'}",
            "-device", "vhost-user-fs-pci,chardev=files,tag=host,queue-size=1024",
            "-chardev", f"socket,id=shell,path={self._directory / 'shell'}",
            "-device", "virtio-serial-pci", "-device", "virtserialport,chardev=shell",
            "-drive", f"if=virtio,format=raw,file={self._disk}",
            "-netdev", f"socket,id=wire,{network}",
            "-device", f"virtio-net-pci,netdev=wire,mac=02:00:00:00:00:{self._number:02x}",
        ]  # fmt: skip

    def _spawn(self, name: str, command: list[str], *descriptors: int) -> None:
        """Start a process that ends with the machine's power; `name`: of its log."""
        with (self._directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, pass_fds=descriptors)
        self._processes[name] = process

        def stop() -> None:
            process.kill()
            process.wait()

        self._running.callback(stop)
