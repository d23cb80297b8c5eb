"""Names, addresses and paths of a local cluster (pure but for reading and writing its file)."""

from __future__ import annotations

import os
import shlex
from dataclasses import dataclass
from pathlib import Path

import msgspec

from cluster.model.errors import InvalidArgumentError

NODES_MAX = 50
"""Daemons of one local cluster; 127.0.0.101..150 are their addresses on the host."""
HOST_NETWORKS_MAX = 64
"""Local clusters at once on one machine, whosever they are: the second has 127.0.1.101.., ..."""
DIRECTORY_CHARS_MAX = 80
"""A unix socket's path holds 108 bytes (unix(7)), and ours are a few levels below."""
NODES_PER_CORE_MAX = 8
"""With more, a daemon waits for its turn for so long that others must be patient with it."""
LOG_TAIL_BYTES_MAX = 16 * 1024
"""End of a node's log that is searched for why its daemon gave up."""
UNDERLAY_PREFIX = "198.18.0."
"""RFC 2544 benchmarking range: never routed anywhere."""
UNDERLAY_GATEWAY = UNDERLAY_PREFIX + "254"
UNDERLAY_CLIENTS = tuple(f"{UNDERLAY_PREFIX}{host}" for host in range(201, 210))
"""More addresses of the bridge, for clients that want to be told apart."""
UNDERLAY_MAC = "02:42:c6:12:00:fe"
"""The bridge's own; nodes have the same but for the last byte."""


@dataclass(frozen=True, slots=True)
class LocalNode:
    """One daemon of a local cluster."""

    name: str
    """`m1`.. for managers, `w1`.. for workers."""
    number: int
    """1.. over all nodes."""
    is_manager: bool
    host_network: int = 0
    """See `Layout.host_network`."""

    @property
    def address(self) -> str:
        """Its address on the cluster's bridge."""
        return f"{UNDERLAY_PREFIX}{self.number}"

    @property
    def mac(self) -> str:
        """Its hardware address on the cluster's bridge."""
        return f"{UNDERLAY_MAC[:-2]}{self.number:02x}"

    @property
    def host_address(self) -> str:
        """Where its published ports answer on the host."""
        return f"127.0.{self.host_network}.{100 + self.number}"


@dataclass(frozen=True, slots=True)
class Layout:
    """A local cluster on disk; written once by `local up`."""

    directory: Path
    managers: int
    workers: int
    host_network: int = 0
    """Third number of the nodes' addresses on the host: no other running local cluster has it."""
    published_port_min: int = 1
    """Lower ports cannot be had on the host by who runs the cluster."""
    shared: tuple[str, ...] = ()
    """Folders that tasks may read: see `hivewire daemon --share`."""
    is_host_writable: bool = False
    """See `hivewire daemon --host-writable`."""

    @property
    def nodes(self) -> tuple[LocalNode, ...]:
        """All nodes, managers first; the first one makes the cluster."""
        managers = [(f"m{i}", i, True) for i in range(1, self.managers + 1)]
        workers = [(f"w{i}", self.managers + i, False) for i in range(1, self.workers + 1)]
        return tuple(LocalNode(*node, self.host_network) for node in managers + workers)

    def node(self, name: str) -> LocalNode:
        """Return the node of this name.

        Raises:
            Invalid: there is none.
        """
        for node in self.nodes:
            if node.name == name:
                return node
        raise InvalidArgumentError(
            f"no node {name!r} in this local cluster: {[n.name for n in self.nodes]}"
        )

    def data_root(self, node: LocalNode) -> Path:
        """Return the node's state directory."""
        return self.directory / node.name

    def tasks(self, node: LocalNode) -> Path:
        """Return the directory with one entry per task of the node."""
        return self.data_root(node) / "tasks"

    def socket(self, node: LocalNode) -> Path:
        """Return the node's API socket."""
        return self.data_root(node) / "api.sock"

    def log(self, node: LocalNode) -> Path:
        """Return the node's log file."""
        return self.directory / f"{node.name}.log"

    @property
    def images(self) -> Path:
        """Where the images are that all nodes share."""
        return self.directory / "images"

    @property
    def registry_relay(self) -> Path:
        """Socket at which the forwarder asks registries for the nodes."""
        return self.directory / "registries.sock"

    @property
    def control_socket(self) -> Path:
        """Where the supervisor listens."""
        return self.directory / "supervisor.sock"

    @property
    def supervisor_log(self) -> Path:
        """Log of supervisor and forwarder."""
        return self.directory / "supervisor.log"

    @property
    def forwarder_lock(self) -> Path:
        """Locked by `local up` and then by the forwarder, as long as they live."""
        return self.directory / "forwarder.lock"

    @property
    def file(self) -> Path:
        """Where this value is kept; its presence says that the cluster exists."""
        return self.directory / "local.json"


def fatal_error(layout: Layout, node: LocalNode) -> str:
    """Return why the node's daemon gave up, if that is the last that it wrote into its log."""
    try:
        with layout.log(node).open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - LOG_TAIL_BYTES_MAX))
            lines = log.read().decode(errors="replace").splitlines()
    except OSError:
        return ""
    record = lines[-1].partition(" CRITICAL ")[2] if lines else ""
    return record.partition(" ")[2]  # behind the logger's name


class _File(msgspec.Struct):
    managers: int
    workers: int
    host_network: int = 0
    published_port_min: int = 1
    shared: tuple[str, ...] = ()
    is_host_writable: bool = False


def make_layout(directory: Path, managers: int, workers: int) -> Layout:
    """Return the layout asked for.

    Raises:
        Invalid: impossible numbers of nodes, or a path too long for a unix socket or with blanks.
    """
    if managers < 1 or workers < 0 or managers + workers > NODES_MAX:
        raise InvalidArgumentError(
            f"a local cluster has 1 manager or more and at most {NODES_MAX} nodes"
        )
    if len(str(directory.absolute())) > DIRECTORY_CHARS_MAX:
        raise InvalidArgumentError(
            f"the directory's path is too long for unix sockets: {directory}"
        )
    if any(character.isspace() for character in str(directory.absolute())):
        raise InvalidArgumentError(f"the directory's path must not contain blanks: {directory}")
    return Layout(directory.absolute(), managers, workers)


def profile(nodes: int, cores: int) -> str:
    """Return the gossip profile (`gossip.core`) for so many nodes that share so many cores."""
    return "local" if nodes <= NODES_PER_CORE_MAX * cores else "lan"


def save(layout: Layout) -> None:
    """Write the layout into its directory, which is made (0700)."""
    layout.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    stored = _File(
        layout.managers,
        layout.workers,
        layout.host_network,
        layout.published_port_min,
        layout.shared,
        layout.is_host_writable,
    )
    layout.file.write_bytes(msgspec.json.encode(stored))


def load(directory: Path) -> Layout:
    """Return the layout kept in `directory`.

    Raises:
        Invalid: there is no local cluster there.
    """
    try:
        stored = msgspec.json.decode((directory / "local.json").read_bytes(), type=_File)
    except (OSError, msgspec.MsgspecError) as error:
        raise InvalidArgumentError(
            f"no local cluster in {directory}: name another `--dir`, or run "
            f"{command_for('up', directory)}"
        ) from error
    return Layout(
        directory.absolute(),
        stored.managers,
        stored.workers,
        stored.host_network,
        stored.published_port_min,
        stored.shared,
        stored.is_host_writable,
    )


def command_for(verb: str, directory: Path) -> str:
    """Return the command that does `verb` to the cluster in `directory`, for messages.

    It names the directory where the command would otherwise reach another cluster.
    """
    named = directory.absolute() != default_directory()
    return f"`hivewire local {verb}{f' --dir {shlex.quote(str(directory))}' if named else ''}`"


def default_directory() -> Path:
    """Return where a local cluster lives when no directory is named."""
    if os.geteuid() == 0:
        return Path("/var/lib/hivewire-local")
    state = os.environ.get("XDG_STATE_HOME") or str(Path.home() / ".local/state")
    return Path(state) / "hivewire-local"
