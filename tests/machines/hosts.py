"""Machines on one bridge, each a container with the host's files below an overlay.

They start in a second, where an emulated one takes a minute. The programs that the tests need are
Debian's, downloaded and unpacked for the machines alone: nothing is installed on the host. Every
machine lets in `root` and `deployer`, who may use sudo, and has the key for that.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.e2e.lab import wait_until

CHECKOUT = Path(__file__).parents[2]
PACKAGES, DEPLOY = "/srv/dist", "/srv/deploy"
"""Where each machine has today's package, and `deploy/`."""
COMMAND_S = 240.0
_TOOLS = (
    "systemd", "openssh-server", "sudo", "ansible-core", "ansible-lint", "cloud-init", "curl",
    "nftables",
)  # fmt: skip
_FILES = {
    "etc/ssh/sshd_config": "HostKey /etc/ssh/lab\nAuthorizedKeysFile /etc/ssh/lab.pub\n"
    "Subsystem sftp internal-sftp\nKexAlgorithms curve25519-sha256\n",
    "etc/ssh/ssh_config": "IdentityFile /etc/ssh/lab\n",
    "etc/sudoers": "deployer ALL=(ALL) NOPASSWD: ALL\nDefaults secure_path=/usr/sbin:/usr/bin\n"
    "Defaults logfile=/var/log/sudo, loglinelen=0\n",
}
_ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin", "HOME": "/root", "LC_ALL": "C.UTF-8"}
_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")


@dataclass(frozen=True, slots=True)
class Host:
    """One running machine."""

    name: str
    address: str
    pid: int
    """Of its systemd."""

    def run(self, script: str, *, stdin: str = "", status: int = 0) -> str:
        """Return what root's shell prints on both streams; it must end with `status`."""
        done = subprocess.run(
            ["nsenter", f"--target={self.pid}", "--all", "sh", "-ec", f"exec 2>&1; {script}"],
            input=stdin,
            capture_output=True,
            text=True,
            env=_ENVIRONMENT,
            timeout=COMMAND_S,
            check=False,
        )
        assert done.returncode == status, f"{self.name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()


class Site:
    """Starts machines; `running_site` makes one."""

    def __init__(self, directory: Path, pid: int) -> None:
        self._directory = directory
        self._enter = ("nsenter", f"--target={pid}", "--net", "--mount")
        self._count = 0

    def run(self, script: str) -> None:
        """Run a script at the bridge, where each machine's port has its name."""
        subprocess.run([*self._enter, "sh", "-ec", script], check=True)

    @contextmanager
    def host(self, name: str) -> Generator[Host]:
        """Run a new machine while the block runs; a name is used once."""
        self._count += 1
        address = f"198.19.0.{self._count}"
        boot = (
            "unshare --mount --net --uts --ipc --cgroup --pid --kill-child"
            f" sh {Path(__file__).with_name('boot.sh')} {self._directory} {name}"
        )
        with ExitStack() as stack:
            group = stack.enter_context(_cgroup())
            script = f"echo $$ >{group}/cgroup.procs; exec {boot}"
            outer = stack.enter_context(_process(*self._enter, "sh", "-ec", script))
            children = Path(f"/proc/{outer}/task/{outer}/children")
            made = Host(name, address, int(wait_until("it starts", children.read_text)))
            wait_until("it boots", Path(f"/proc/{made.pid}/root/run/booted").exists)
            self.run(
                f"ip link add {name} type veth peer name eth0 netns {made.pid};"
                f" ip link set {name} master site up"
            )
            made.run(f"ip addr add {address}/24 dev eth0; ip link set eth0 up")
            yield made


@contextmanager
def running_site(directory: Path) -> Generator[Site]:
    """Build today's package, fetch the tools, and hold the bridge while the block runs."""
    memory = directory / "memory"
    memory.mkdir()
    with _process("unshare", "--net", "--mount", "sleep", "infinity") as pid:
        wait_until("it has namespaces", lambda: Path(f"/proc/{pid}/comm").read_text() == "sleep\n")
        site = Site(memory, pid)
        site.run(f"mount -t tmpfs none {memory}; ip link add site up type bridge")
        _make_layer(directory / "layer", directory / "debs")
        site.run(f"mv {directory}/layer {memory}/")  # an overlay's layers must not overlap
        yield site


def _make_layer(layer: Path, debs: Path) -> None:
    python = _output("/usr/bin/python3", "-V").split()[1].rpartition(".")[0]
    build = ["make", "-s", "package", f"PYTHONS={python}", "FORMATS=deb", f"DIST={layer}{PACKAGES}"]
    for directory in (debs / "partial", layer / "etc/ssh"):
        directory.mkdir(parents=True)
    for name in ("bin", "sbin", "lib"):  # as on the host, whose links a directory would hide
        (layer / "usr" / name).mkdir(parents=True)
        (layer / name).symlink_to(f"usr/{name}")
    with subprocess.Popen(build, cwd=CHECKOUT) as building:
        _output(
            "apt-get", "install", "-qq", "--download-only", "--no-install-recommends",
            f"-oDir::Cache::archives={debs}", "-oDebug::NoLocking=1", "-oAPT::Sandbox::User=root",
            *_TOOLS,
        )  # fmt: skip
        unpack = 'dpkg --fsys-tarfile "$0" | tar -x --keep-directory-symlink -C "$1"'
        for deb in debs.glob("*.deb"):
            _output("sh", "-c", unpack, deb, layer)
    assert building.returncode == 0
    shutil.copytree(CHECKOUT / "deploy", f"{layer}{DEPLOY}")
    for name, text in _FILES.items():
        (layer / name).write_text(text)
    key = layer / "etc/ssh/lab"
    _output("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
    key.with_name("ssh_known_hosts").write_text(f"* {key.with_suffix('.pub').read_text()}")


@contextmanager
def _cgroup() -> Generator[Path]:
    """Lend a new control group below this process's: a systemd manages all that it sees."""
    mounted = _output("findmnt", "--noheadings", "--first-only", "-t", "cgroup2", "-o", "TARGET")
    own = Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip()
    group = Path(_output("mktemp", "-d", f"{mounted}{own}/hivewire-test-XXXXXX"))
    group.chmod(0o755)
    try:
        yield group
    finally:
        wait_until("it is empty", lambda: "populated 0" in (group / "cgroup.events").read_text())
        _output("find", group, "-type", "d", "-delete")


@contextmanager
def _process(*command: str) -> Generator[int]:
    with subprocess.Popen([*_WITH_PARENT, *command], stdin=subprocess.DEVNULL) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def _output(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()
