"""Container settings of a task: mounts, secrets, health check, DNS, logging and limits (pure).

Values are stored as the user specified them. An empty or zero value selects the image's setting or
Docker's default.

These types are msgspec structs rather than dataclasses because every task contains them, and
structs omit default values from the Raft log and from messages. Use `msgspec.structs.replace` to
make a modified copy.
"""

import re
import signal
from enum import StrEnum
from typing import Annotated

from msgspec import Struct

from cluster.model.ids import FileId
from cluster.model.protocol_level import Since
from cluster.model.syntax.devices import Device
from cluster.model.syntax.units import parse_size_bytes

NO_ENTRY_POINT = ("",)
"""The entry point that removes the image's, as in Docker. An empty one keeps the image's."""
ENGINE_SOCKETS = ("/var/run/docker.sock", "/run/docker.sock")
"""The usual paths of the Docker socket.

A task that bind-mounts one of them gets its node's hivewire API socket instead of the host's file.
"""
HOST_IMAGE = "host"
"""The special image name that runs a task with the programs installed on the host."""
_LINUX_SIGNALS = {"SIGSTKFLT": 16, "SIGPWR": 30, "SIGRTMIN": 34, "SIGRTMAX": 64}
"""Signals that a task can receive, but that a client on macOS lacks."""
SIGNAL_NAMES = {
    **{_LINUX_SIGNALS["SIGRTMIN"] + offset: f"SIGRTMIN+{offset}" for offset in range(1, 16)},
    **{_LINUX_SIGNALS["SIGRTMAX"] - offset: f"SIGRTMAX-{offset}" for offset in range(1, 15)},
    **{it.value: it.name for it in signal.Signals},
}
"""The name of each signal by its number, as in Docker."""
_SIGNAL_NUMBERS = {
    **_LINUX_SIGNALS,
    **{name: it.value for name, it in signal.Signals.__members__.items()},  # includes aliases
    **{text: number for number, name in SIGNAL_NAMES.items() for text in (name, str(number))},
}


def find_signal(text: str) -> int | None:
    """Return the number of a signal such as `TERM`, `sigrtmin+3` or `15`, or None if unknown."""
    name = text.strip().upper()
    return _SIGNAL_NUMBERS.get(name) or _SIGNAL_NUMBERS.get(f"SIG{name}")


def is_container_image(image: str) -> bool:
    """Return whether `image` names a container image in a registry.

    The alternatives are `host`, which runs the host's own programs, and the path of a root file
    system directory.
    """
    return image != HOST_IMAGE and not image.startswith("/")


HOST_GATEWAY = "host-gateway"
"""The placeholder for the node's own address in an extra /etc/hosts entry, as in Docker."""


class MountKind(StrEnum):
    """The type of a mount, as in Docker's `--mount type=`."""

    BIND = "bind"
    VOLUME = "volume"
    TMPFS = "tmpfs"


class Mount(Struct, frozen=True, omit_defaults=True):
    """A bind mount, volume or tmpfs that is mounted into a container at `target`."""

    kind: MountKind
    target: str
    source: str = ""
    """A host path or a volume name. Empty for an anonymous volume or a tmpfs."""
    is_read_only: bool = False
    propagation: str = ""
    """Propagation mode of a bind mount, such as `rslave`. Empty means `rprivate`."""
    is_recursive: bool = True
    """Whether a bind mount includes the mounts below its source."""
    creates_source: bool = False
    """Whether the source directory of a bind mount is created if it does not exist."""
    is_not_copied: bool = False
    """Whether a new volume stays empty instead of receiving the image's files at `target`."""
    subpath: str = ""
    """The subdirectory of the volume to mount. Empty means the entire volume."""
    driver: str = ""
    """The volume driver. Empty means `local`."""
    driver_options: tuple[tuple[str, str], ...] = ()
    labels: tuple[tuple[str, str], ...] = ()
    """Labels to set on the volume if this mount creates it."""
    size_bytes: int = 0
    """Size limit of a tmpfs. If 0, only the node's memory limits it."""
    mode: int = 0
    """Permission bits of a tmpfs. 0 means 1777."""
    is_executable: bool = False
    """Whether programs and libraries can be run from a tmpfs."""
    uid: Annotated[int, Since(4, "the tmpfs option uid")] = 0
    """The owner of a tmpfs."""
    gid: Annotated[int, Since(4, "the tmpfs option gid")] = 0


def command_line(
    entry_point: tuple[str, ...],
    command: tuple[str, ...],
    image_entry_point: tuple[str, ...] = (),
    image_command: tuple[str, ...] = (),
) -> tuple[str, ...]:
    """Return the entry point followed by the command, with an image's as their defaults."""
    if entry_point == NO_ENTRY_POINT:
        return command or image_command
    if entry_point:  # as in Docker, overriding the entry point also drops the image's Cmd
        return (*entry_point, *command)
    return (*image_entry_point, *(command or image_command))


def parse_tmpfs(target: str, text: str) -> tuple[dict[str, object], list[str]]:
    """Parse the options of `docker run --tmpfs` and of Compose's `tmpfs`, such as `size=1m,exec`.

    Returns:
        An item of the Engine API's `Mounts`, and the options that are not supported.

    Raises:
        ValueError: If a size or a mode is malformed.
    """
    mount: dict[str, object] = {"Type": "tmpfs", "Target": target}
    options: dict[str, object] = {}
    flags: dict[str, list[str]] = {}
    unsupported: list[str] = []
    for word in filter(None, text.split(",")):
        match word.split("=", 1):
            case ["size", size]:
                options["SizeBytes"] = parse_size_bytes(size)
            case ["mode", mode]:
                options["Mode"] = int(mode, 8)
            case ["exec" | "noexec"]:
                flags["exec"] = [word]
            case [("uid" | "gid") as key, number]:
                flags[key] = [key, number]
            case ["ro" | "rw"]:
                mount["ReadOnly"] = word == "ro"
            case ["nosuid" | "nodev"]:
                pass  # every tmpfs has these
            case _:
                unsupported.append(word)
    if flags:
        options["Options"] = list(flags.values())
    return mount | ({"TmpfsOptions": options} if options else {}), unsupported


VOLUME_OWNER_LABEL = "com.docker.stack.owner"
"""Volume label with a value of `UID[:GID]`. An empty volume gets that owner, and no image files."""
IMAGE_OWNER = "image"
"""The value of that label for the owner and mode of the image's directory at the mount's target."""


def numeric_owner(text: str) -> tuple[int, int] | None:
    """Parse `UID[:GID]`, or return None if it has another form. The GID defaults to 0."""
    match = re.fullmatch(r"([0-9]{1,9})(?::([0-9]{1,9}))?", text)
    return match and (int(match[1]), int(match[2] or 0))


def is_engine_socket(mount: Mount) -> bool:
    """Return whether the mount gives the task access to its node's Docker Engine API socket."""
    return mount.kind is MountKind.BIND and mount.source in ENGINE_SOCKETS


class FileReference(Struct, frozen=True, omit_defaults=True):
    """A reference to a secret or config that is mounted into a task as a file."""

    id: FileId
    name: str
    target: str
    """The file's path in the container. A secret's relative path is resolved in /run/secrets."""
    uid: int = 0
    gid: int = 0
    mode: int = 0o444

    @property
    def base_name(self) -> str:
        """The name that all versions of the object share: `key` for the earlier version `key@1`."""
        return self.name.partition("@")[0]

    @property
    def names_version(self) -> bool:
        """Whether the name is that of one version, such as `key@1`."""
        return self.name != self.base_name


class HealthCheck(Struct, frozen=True, omit_defaults=True):
    """The command and timing of a task's health check, as in Docker's HEALTHCHECK."""

    test: tuple[str, ...] = ()
    """The check to run: `("NONE",)`, `("CMD", *args)` or `("CMD-SHELL", line)`.

    If empty, the image's health check is used.
    """
    interval_s: float = 0.0
    timeout_s: float = 0.0
    retries: int = 0
    start_period_s: float = 0.0
    start_interval_s: float = 0.0


class Ulimit(Struct, frozen=True, omit_defaults=True):
    """A per-process resource limit (see setrlimit(2)). The value -1 means unlimited."""

    name: str
    """Docker's name of the limit, such as `nofile` or `memlock`."""
    soft: int
    hard: int


class DnsOptions(Struct, frozen=True, omit_defaults=True):
    """A task's resolver settings, in addition to the cluster's built-in DNS server."""

    servers: tuple[str, ...] = ()
    """Upstream DNS servers for names that the cluster cannot resolve."""
    search: tuple[str, ...] = ()
    options: tuple[str, ...] = ()


class NodeNetwork(StrEnum):
    """The predefined local networks of every node, named as in Docker."""

    BRIDGE = "bridge"
    """Outbound access through the node, and inbound access through published ports."""
    HOST = "host"
    """The host's network stack: the task shares the node's addresses and ports."""
    NONE = "none"


class LogDriver(Struct, frozen=True, omit_defaults=True):
    """The settings for storing a task's stdout and stderr."""

    name: str = ""
    """The log driver, such as `json-file`, `syslog` or `none`. Empty selects the default."""
    bytes_max: int = 0
    """Maximum size of the retained output. 0 selects the node's default."""
    options: tuple[tuple[str, str], ...] = ()
    """The validated options of the driver, sorted by name."""

    @property
    def since(self) -> Since | None:
        """The protocol level that the nodes need to use these options."""
        is_numeric = dict(self.options).get("syslog-facility", "").isdigit()
        return Since(4, "a numeric syslog-facility") if is_numeric else None


class ContainerOptions(Struct, frozen=True, omit_defaults=True):
    """Less common container settings, such as capabilities, ulimits and sysctls."""

    groups: tuple[str, ...] = ()
    """Supplementary groups of the container's user."""
    dns: DnsOptions = DnsOptions()
    network: NodeNetwork | None = None
    """The node-local network to use.

    If None, the task joins its service's overlay networks, or `bridge` if there are none.
    """
    ulimits: tuple[Ulimit, ...] = ()
    capabilities_added: tuple[str, ...] = ()
    """Linux capabilities to add, such as `CAP_NET_ADMIN`, or `ALL`."""
    capabilities_dropped: tuple[str, ...] = ()
    sysctls: tuple[tuple[str, str], ...] = ()
    has_init: bool = False
    """Whether PID 1 is a minimal init process that forwards signals and reaps zombies."""
    is_read_only: bool = False
    """Whether the container's root file system is read-only."""
    has_tty: bool = False
    is_stdin_open: bool = False
    has_no_new_privileges: bool = False
    oom_score_adjustment: int = 0
    devices: Annotated[tuple[Device, ...], Since(2, "label hivewire.devices")] = ()
