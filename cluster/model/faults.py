"""Faults that only a node itself can observe, and the board on which it collects them (pure).

A component reports a fault with `FaultBoard.set`. The local `hivewire doctor` reads the board
directly, even outside a cluster. Heartbeats carry it to the managers, which store it in the node's
description. `cluster.model.problems` has the severity, cause and remedy of each kind.

A fault has no free text, because workers are untrusted: its subject is an identifier, or a path
that is printed in quotes. Each change costs a Raft write, so a component reports only faults that
have lasted for some seconds.
"""

import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from itertools import groupby, islice

from cluster.model.protocol_level import Since

RECURRENCE_S = 30.0
"""Time within which a reported fault that returns is reported again at once."""
LASTING_S = 7.0
SUBJECT_LENGTH_MAX = 255
FAULTS_PER_KIND_MAX = 16
"""The limit is per kind, so that one kind cannot hide another. It fits all floating addresses."""
_UNSAFE = re.compile(r"[^A-Za-z0-9_.:/@-]")


class FaultKind(StrEnum):
    """What a node has observed. `cluster.model.problems.reported` declares what each means."""

    # The data plane and its sidecars.
    DATA_PLANE_FAILED = "data-plane-failed"
    TASK_NETWORK_FAILED = "task-network-failed"
    SIDECAR_FAILED = "sidecar-failed"
    FIREWALL_BLOCKS = "firewall-blocks"
    PORTS_DENIED = "ports-denied"
    """No problem by itself. See `cluster.state.firewall`."""
    PORT_TAKEN = "port-taken"
    PORTS_EXCEED_FILES = "ports-exceed-file-limit"
    PORTS_EXCEED_EPHEMERAL = "ports-exceed-ephemeral-range"
    ADDRESS_HOOK_FAILED = "address-hook-failed"
    ADDRESS_HELD = "address-held"
    """No problem by itself. With `ADDRESS_NOT_HELD`, it tells how many holders an address has."""
    ADDRESS_NOT_HELD = "address-not-held"

    # Traffic between nodes and to replicas.
    LINK_BROKEN = "link-broken"
    VXLAN_BROKEN = "vxlan-broken"
    WIREGUARD_BROKEN = "wireguard-broken"
    NOT_LISTENING = "not-listening"

    # HTTP and certificates.
    SERVER_ERRORS = "server-errors"
    NO_RESPONSES = "no-responses"
    TLS_SECRET_EXPIRED = "tls-secret-expired"  # noqa: S105

    # State files.
    IDENTITY_DAMAGED = "identity-damaged"
    GOSSIP_KEY_DAMAGED = "gossip-key-damaged"
    RAFT_DAMAGED = "raft-damaged"
    VOLUME_OPTIONS_LOST = "volume-options-lost"
    VOLUME_DIRECTORY_DAMAGED = "volume-directory-damaged"
    ANONYMOUS_VOLUME = "anonymous-volume"
    """The subject is `SERVICE:VOLUME`."""
    DISK_NOT_MOUNTED = "disk-not-mounted"
    DISK_READ_ONLY = "disk-read-only"
    BACKUP_FAILED = "backup-failed"
    PATH_NOT_MOUNTED = "path-not-mounted"
    """The subject is the mount point of a path in the daemon's configuration."""

    # The file systems that tasks and settings use. See `storage_fault` for the subject.
    STORAGE_MISSING = "storage-missing"
    STORAGE_EMPTY = "storage-empty"
    STORAGE_HUNG = "storage-hung"
    STORAGE_FULL = "storage-full"
    STORAGE_READ_ONLY = "storage-read-only"

    # The node's identity.
    NODE_CLONED = "node-cloned"
    """The subject is `ORIGINAL/COPY`, the IP addresses of both hosts."""
    HOST_IS_COPY = "host-is-copy"
    HOST_CHANGED = "host-changed"

    # The node's addresses and membership.
    MANAGER_LOCKED = "manager-locked"

    # The host.

    @property
    def since(self) -> Since | None:
        """The protocol level that the managers need to understand this kind."""
        if self in (FaultKind.PORTS_EXCEED_FILES, FaultKind.PORTS_EXCEED_EPHEMERAL):
            return Since(4, "reports of port ranges that a node cannot serve")
        return Since(4, "reports of denied ports") if self is FaultKind.PORTS_DENIED else None


STORAGE_FAULTS = frozenset[str]({
    FaultKind.STORAGE_MISSING, FaultKind.STORAGE_EMPTY, FaultKind.STORAGE_HUNG,
    FaultKind.STORAGE_FULL, FaultKind.STORAGE_READ_ONLY,
})  # fmt: skip
PATH_FAULTS = STORAGE_FAULTS | {FaultKind.PATH_NOT_MOUNTED}
"""The kinds whose subject has a path that a user chose."""


@dataclass(frozen=True, slots=True, order=True)
class Fault:
    """One observation of a node."""

    kind: FaultKind
    subject: str = ""
    """An identifier, such as a volume name or file name.

    The ID of a node, service or task is shown as its name. A fault whose subject is a service or
    one of its tasks is also listed with that service.
    """


FAULTS_MAX = FAULTS_PER_KIND_MAX * len(FaultKind)


def storage_fault(kind: FaultKind, mount_point: str, service_id: str = "") -> Fault:
    """Return one of the `STORAGE_FAULTS`, whose subject is `MOUNT_POINT` or `SERVICE:MOUNT_POINT`.

    All faults of one kind and mount point form one problem, which affects the named services.
    """
    return Fault(kind, f"{service_id}:{mount_point}" if service_id else mount_point)


IMAGE_STORE = "images"
"""Stands in for the service ID in a `storage_fault` of the node's image store."""
TASK_DIRECTORIES = "tasks"
"""Stands in for the service ID in a `storage_fault` of the disk with all tasks' logs and layers."""


def has_hung_disk(faults: Iterable[Fault], user: str) -> bool:
    """Return whether a node reports a hang of the disk of `IMAGE_STORE` or `TASK_DIRECTORIES`."""
    hung = (it.subject for it in faults if it.kind is FaultKind.STORAGE_HUNG)
    return any(split_storage_subject(it)[0] == user for it in hung)


def split_storage_subject(subject: str) -> tuple[str, str]:
    """Return the service ID, or "", and the mount point in the subject of a `storage_fault`."""
    if subject.startswith("/"):
        return "", subject
    service_id, _, mount_point = subject.partition(":")
    return service_id, mount_point


def safe_identifier(text: str) -> str:
    """Return a subject that no user chooses as one plain word. Use `quoted_name` for others."""
    return _UNSAFE.sub("_", text[:SUBJECT_LENGTH_MAX])


def safe_path(path: str) -> str:
    """Return an untrusted path unchanged, apart from its length and what quotes cannot contain.

    A control character would reach the terminal, and a backtick would end the command in a remedy.
    """
    kept = "".join(it if it.isprintable() and it != "`" else "_" for it in path)
    return kept.encode()[:SUBJECT_LENGTH_MAX].decode(errors="ignore")


def quoted_path(path: str) -> str:
    """Return an untrusted path as one word of a command that an operator pastes."""
    return shlex.quote(safe_path(path))


def quoted_name(name: str) -> str:
    """Return an untrusted name, such as a node's, as `quoted_path` would. An empty one stays so."""
    return name and quoted_path(name)


def is_name_of(name: str, path: str) -> bool:
    """Return whether `name` is `path`, or the form in which a remedy shows it."""
    # COMPAT(0.6): its managers show a path as an identifier.
    return name in (path, safe_path(path), safe_identifier(path))


def bounded_faults(faults: Iterable[Fault]) -> tuple[Fault, ...]:
    """Return the faults sorted and within the limits, with safe subjects."""
    safe = set(map(_with_safe_subject, faults))
    kinds = groupby(sorted(safe), key=lambda fault: fault.kind)
    return tuple(fault for _, group in kinds for fault in islice(group, FAULTS_PER_KIND_MAX))


def _with_safe_subject(fault: Fault) -> Fault:
    make_safe = safe_path if fault.kind in PATH_FAULTS else safe_identifier
    return Fault(fault.kind, make_safe(fault.subject))


class FaultTimer:
    """Filters out faults that are too short to report."""

    def __init__(self) -> None:
        self._since: dict[Fault, float] = {}
        self._reported_at: dict[Fault, float] = {}

    def lasting(self, faults: Iterable[Fault], now: float) -> list[Fault]:
        """Return the faults that were in every call for `LASTING_S`, or have just recurred.

        `now` is monotonic time.
        """
        self._since = {fault: self._since.get(fault, now) for fault in faults}
        recent = {it: at for it, at in self._reported_at.items() if now - at < RECURRENCE_S}
        found = [
            fault
            for fault, since in self._since.items()
            if now - since >= LASTING_S or fault in recent
        ]
        self._reported_at = recent | dict.fromkeys(found, now)
        return found


class FaultBoard:
    """The current faults of one node. It lives as long as the daemon."""

    def __init__(self) -> None:
        self._by_source: dict[str, tuple[Fault, ...]] = {}

    def set(self, source: str, faults: Iterable[Fault]) -> None:
        """Replace the faults of one component, which must also clear them when it stops."""
        self._by_source[source] = tuple(faults)

    def current(self) -> tuple[Fault, ...]:
        """Return the faults of all components. See `bounded_faults`."""
        return bounded_faults(it for faults in tuple(self._by_source.values()) for it in faults)

    def reportable(self, level: int) -> tuple[Fault, ...]:
        """Return the current faults that a cluster with the given protocol level can store."""
        return tuple(
            fault
            for fault in self.current()
            if not fault.kind.since or fault.kind.since.level <= level
        )
