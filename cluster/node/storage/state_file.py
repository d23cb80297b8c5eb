"""Stores this node's cluster membership in `node.json`, which is replaced atomically."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

import msgspec

from cluster.linux.atomic_file import sync_directory, write_private
from cluster.linux.state_version import encode_json
from cluster.model.ids import ClusterId, NodeId

FILE_NAME = "node.json"


class CorruptMembershipError(Exception):
    """The membership file exists but is unreadable or invalid, so an operator must intervene."""


@dataclass(frozen=True, slots=True)
class Host:
    """The attributes that distinguish a machine from a clone of it. Unknown ones are empty."""

    address: str
    """Advertised IP address."""
    mac: str = ""
    """MAC address of the interface that has, or once had, the advertised address."""
    uuid: str = ""
    """The DMI product UUID."""
    is_copy: bool = False
    """Whether the attributes are those of another machine, which was found running this node."""


@dataclass(frozen=True, slots=True)
class MembershipRecord:
    """A node's persistent cluster membership: its IDs, its addresses and the known managers."""

    cluster: ClusterId
    node: NodeId
    listen: str
    """The `host:port` on which the control port listens while this node is a manager."""
    address: str
    """Advertised IP address."""
    control_port: int
    data_address: str
    device: str
    """Name of the network interface that has the node's advertised IP address.

    If the interface's address changes, the node advertises the new one.
    """
    data_device: str
    managers: tuple[tuple[NodeId, str], ...]
    """The last known managers, as (node ID, `host:port`) pairs."""
    names: tuple[str, ...] = ()
    """The `host:port` addresses at which to look for managers that have moved.

    These are the DNS names given to `swarm join`, and the address of its last use on a member.
    """
    host: Host | None = None
    """The host that a manager or an operator last accepted, or None before the first session."""

    @property
    def is_behind_nat(self) -> bool:
        """Whether the advertised address was on no interface when it was chosen.

        The current interfaces cannot tell, because an address is also missing while it changes.
        """
        return not (self.device or ip_address(self.address).is_loopback)


def load(data_root: Path) -> MembershipRecord | None:
    """Return the membership stored in `data_root`, or None if this node is not in a cluster.

    Raises:
        CorruptMembershipError: If the file is unreadable or invalid.
    """
    path = data_root / FILE_NAME
    try:
        return msgspec.json.decode(path.read_bytes(), type=MembershipRecord)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError) as error:
        raise CorruptMembershipError(f"failed to read {path}: {error}") from error


def save(data_root: Path, record: MembershipRecord) -> None:
    """Write the membership file atomically and sync it to disk."""
    write_private(data_root / FILE_NAME, msgspec.json.format(encode_json(record)))


def delete(data_root: Path) -> None:
    """Delete the membership file, if it exists."""
    (data_root / FILE_NAME).unlink(missing_ok=True)
    sync_directory(data_root)
