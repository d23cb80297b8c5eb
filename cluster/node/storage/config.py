"""The settings of one node, frozen when the daemon starts."""

from __future__ import annotations

import socket
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from cluster.linux.default_paths import API_SOCKET_NAME, default_data_root, default_run_root
from cluster.model.node import GOSSIP_PORT

CONTROL_PORT = 2377


class Profile(StrEnum):
    """Timing of failure detection: for machines on a network, or processes on one machine."""

    LAN = "lan"
    LOCAL = "local"


@dataclass(frozen=True, slots=True)
class BackupPlan:
    """Where a manager writes backups by itself."""

    directory: Path
    every_s: float = 24 * 3600.0
    kept: int = 7
    """How many; older ones are deleted."""


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """What a daemon is told when it starts."""

    data_root: Path = field(default_factory=default_data_root)
    run_root: Path = field(default_factory=default_run_root)
    socket_path: Path | None = None
    """The API's unix socket; None: `hivewire.sock` in `run_root`."""
    socket_group: str = ""
    """Group that may use the API beside the owner; empty: the owner's."""
    hostname: str = field(default_factory=socket.gethostname)
    profile: Profile = Profile.LAN
    gossip_port: int = GOSSIP_PORT
    metrics_listen: tuple[str, int] | None = None
    """Where anybody may read the metrics; None: only on the API's socket."""
    api_listen: tuple[str, int] | None = None
    """Where users reach the API, with mutual TLS, while this node is a manager; None: nowhere."""
    api_names: tuple[str, ...] = ()
    """Names and addresses that they use, beside this node's own."""
    published_port_min: int = 1
    """Lower published ports do not answer where the user is: whoever asks for one is warned."""
    shared: tuple[Path, ...] = ()
    """Folders that tasks of image `host` may read, though they lie among people's own files."""
    hidden: tuple[Path, ...] = ()
    """What no task may see, beside this node's own files."""
    is_host_writable: bool = False
    """Tasks of image `host` see and change the machine's files as any program of their user's."""
    allows_ui_actions: bool = False
    """The live page may scale, restart, roll back and drain."""
    labels: tuple[tuple[str, str], ...] = ()
    """Engine labels, for placement constraints."""
    shared_images: Path | None = None
    """Where the images are that this node has in common with others of this machine; None: its own
    are in the data root."""
    node_namespace: Path | None = None
    """Network namespace that networks and published ports are made in; None: the daemon's."""
    backups: BackupPlan | None = None
    """None: it writes none."""
    registry_relay: Path | None = None
    """Socket of who asks registries for this node; None: it does so itself."""

    @property
    def api_socket(self) -> Path:
        """Return the path that the API listens on."""
        return self.socket_path or self.run_root / API_SOCKET_NAME

    @property
    def image_root(self) -> Path:
        """Return the directory of the images."""
        return self.shared_images or self.data_root / "images"

    @property
    def private(self) -> tuple[Path, ...]:
        """Return everything that no task may see: keys, state, and the way to rule the cluster."""
        return (self.data_root, self.run_root, self.api_socket, self.image_root, *self.hidden)
