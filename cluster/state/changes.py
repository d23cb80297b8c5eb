"""The changes that make the next snapshot (pure).

Two kinds. `Put…` and `Delete…` carry whole objects and an expected version: a user's request, or a
loop's, that must not overwrite what it has not seen. The others merge one fact into an object and
are safe whatever happened to it meanwhile: an object that is gone, or further along, is left alone.

A transaction is a sequence of changes: all apply, or none.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from cluster.model.acme_certificate import AcmeCertificate
from cluster.model.cluster import Cluster
from cluster.model.ids import FileId, NetworkId, NodeId, ServiceId, TaskId
from cluster.model.network import Network
from cluster.model.node import Absence, Node, NodeDescription, NodeState
from cluster.model.secret_config import SecretOrConfig
from cluster.model.service import Endpoint, Service, UpdateStatus
from cluster.model.task import Attachment, Task, TaskState, TaskStatus
from cluster.model.volume import VolumeBinding, VolumeMove

ABSENT = 0
"""Expected version of an object that must not exist yet."""


@dataclass(frozen=True, slots=True)
class PutCluster:
    """Create or replace the cluster object."""

    cluster: Cluster
    expect: int | None = None
    """Version that the object must have now; ABSENT: it must not exist; None: any."""


@dataclass(frozen=True, slots=True)
class PutNode:
    """Create or replace a node. Refused: one that was removed."""

    node: Node
    expect: int | None = None


@dataclass(frozen=True, slots=True)
class DeleteNode:
    """Delete a node, which stays out from then on; its tasks are ORPHANED."""

    id: NodeId
    expect: int | None = None
    timestamp: float = 0.0
    """Unix time, seconds; 0, in logs of older versions: not told, and nothing keeps it out."""


@dataclass(frozen=True, slots=True)
class PutNetwork:
    """Create or replace a network. Refused: a name that another network has."""

    network: Network
    expect: int | None = None


@dataclass(frozen=True, slots=True)
class DeleteNetwork:
    """Delete a network. Refused while a service or task is attached to it."""

    id: NetworkId
    ignored_tasks: tuple[TaskId, ...] = ()
    """Stopping tasks on unreachable nodes. They reserve the VNI instead of blocking the change."""


@dataclass(frozen=True, slots=True)
class PutService:
    """Create or replace a service.

    Refused: a name that another service has; an ingress port that another service has. When the
    task spec differs, `spec_version` moves on. The endpoint is kept as it was: the allocator
    replaces what no longer fits.
    """

    service: Service
    expect: int | None = None


@dataclass(frozen=True, slots=True)
class SetUpdateStatus:
    """Tell how far an update of a service is.

    Left alone when the status is no longer `expect`: a newer update has begun. The service's
    version stays, so that a user's request made meanwhile is not out of sequence.
    """

    id: ServiceId
    status: UpdateStatus
    expect: UpdateStatus | None


@dataclass(frozen=True, slots=True)
class RollBackService:
    """Give a service its previous spec back, because the update to the present one failed.

    Left alone when the status is no longer `expect`, or when the service cannot have the previous
    spec any more (see `state.ports.can_roll_back`).
    """

    id: ServiceId
    status: UpdateStatus
    expect: UpdateStatus | None


@dataclass(frozen=True, slots=True)
class DeleteService:
    """Delete a service; the orchestrator then removes its tasks."""

    id: ServiceId


@dataclass(frozen=True, slots=True)
class PutTask:
    """Create a task; an existing one of the same id is left alone."""

    task: Task


@dataclass(frozen=True, slots=True)
class DeleteTask:
    """Forget a task."""

    id: TaskId


@dataclass(frozen=True, slots=True)
class AllocateNetwork:
    """Give a network its VNI, subnet and gateway."""

    id: NetworkId
    vni: int
    subnet: str
    gateway: str


@dataclass(frozen=True, slots=True)
class AllocateService:
    """Give a service its virtual IPs and published ports.

    Left alone when the service is no longer at `version` (it changed; the allocator looks again).
    """

    id: ServiceId
    endpoint: Endpoint
    version: int


@dataclass(frozen=True, slots=True)
class AllocateTask:
    """Give a NEW task its addresses: it is PENDING from then on."""

    id: TaskId
    attachments: tuple[Attachment, ...]
    timestamp: float


@dataclass(frozen=True, slots=True)
class AssignTask:
    """Give a PENDING task to a node: it is ASSIGNED from then on."""

    id: TaskId
    node: NodeId
    gateway_host: int
    timestamp: float


@dataclass(frozen=True, slots=True)
class SetDesiredState:
    """Raise what a task should become; lowering is ignored."""

    id: TaskId
    state: TaskState


@dataclass(frozen=True, slots=True)
class ReportStatus:
    """Tell what was seen of a task; an earlier state than the known one is ignored.

    `node` must be the task's node (None: a manager speaks for a task without one).
    """

    id: TaskId
    node: NodeId | None
    status: TaskStatus


@dataclass(frozen=True, slots=True)
class SetNodeState:
    """Tell what the managers believe of a node."""

    id: NodeId
    state: NodeState
    message: str
    timestamp: float = 0.0
    """Unix time, seconds; 0: not told."""
    absence: Absence | None = None


@dataclass(frozen=True, slots=True)
class DescribeNode:
    """Tell what a node says of itself at registration."""

    id: NodeId
    description: NodeDescription
    address: str
    gossip_port: int
    data_address: str
    manager_address: str


@dataclass(frozen=True, slots=True)
class PutFile:
    """Create a secret or config. Refused: a name that another one has; no room for it."""

    file: SecretOrConfig


@dataclass(frozen=True, slots=True)
class RelabelFile:
    """Give a secret or config another name and other labels; its data stays for ever."""

    id: FileId
    name: str
    labels: dict[str, str]
    timestamp: float
    replaced: str = ""
    """See `SecretOrConfig`."""
    expect: int | None = None


@dataclass(frozen=True, slots=True)
class DeleteFile:
    """Delete a secret or config. Refused while a service uses it."""

    id: FileId


@dataclass(frozen=True, slots=True)
class PutCertificate:
    """Create or replace a certificate for names on the web."""

    certificate: AcmeCertificate
    expect: int | None = None


@dataclass(frozen=True, slots=True)
class DeleteCertificate:
    """Forget a certificate; one that is gone already is no trouble."""

    key: str


@dataclass(frozen=True, slots=True)
class PutVolumeBinding:
    """Create or replace the binding of one slot and volume."""

    binding: VolumeBinding


@dataclass(frozen=True, slots=True)
class ReleaseVolume:
    """Release all bindings of a volume on one node."""

    volume: str
    node: NodeId


@dataclass(frozen=True, slots=True)
class BeginMove:
    """Start a volume move. Refused if it overlaps with another one, or its source is stale."""

    move: VolumeMove


class MoveStep(StrEnum):
    """A transition of a volume move."""

    RENEW = "renew"
    CONFIRM_STOP = "confirm-stop"
    INSTALL = "install"
    """Mark the target's copies as stale before they become visible, in case of an abort."""
    COMPLETE = "complete"
    """Rebind the volumes, mark the source's copies as stale instead, and end the move."""
    ABORT = "abort"


@dataclass(frozen=True, slots=True)
class AdvanceMove:
    """Apply a step. After the move's end, INSTALL and COMPLETE are refused, and others ignored."""

    id: str
    step: MoveStep


@dataclass(frozen=True, slots=True)
class ForgetStaleCopy:
    """Allow tasks to use a volume name on a node again."""

    volume: str
    node: NodeId


Change = (
    PutCluster | PutNode | DeleteNode | PutNetwork | DeleteNetwork | PutService | DeleteService
    | PutTask | DeleteTask | AllocateNetwork | AllocateService | AllocateTask | AssignTask
    | SetDesiredState | ReportStatus | SetNodeState | DescribeNode | SetUpdateStatus
    | RollBackService | PutFile | RelabelFile | DeleteFile | PutCertificate | DeleteCertificate
    | PutVolumeBinding | ReleaseVolume
    | BeginMove | AdvanceMove | ForgetStaleCopy
)  # fmt: skip

CHANGES: tuple[type[Change], ...] = (
    PutCluster, PutNode, DeleteNode, PutNetwork, DeleteNetwork, PutService, DeleteService,
    PutTask, DeleteTask, AllocateNetwork, AllocateService, AllocateTask, AssignTask,
    SetDesiredState, ReportStatus, SetNodeState, DescribeNode, SetUpdateStatus, RollBackService,
    PutFile, RelabelFile, DeleteFile, PutCertificate, DeleteCertificate, PutVolumeBinding,
    ReleaseVolume,
    BeginMove, AdvanceMove, ForgetStaleCopy,
)  # fmt: skip
"""All kinds, in the order of their tags on the wire: append only."""
