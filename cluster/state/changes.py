"""The changes that can be applied to the replicated state (pure).

There are three kinds of changes:

- `Put…` and `Delete…` changes write whole objects. Most have an expected version, so that a user or
  a control loop cannot overwrite a modification that it has not seen.
- `Expect…` changes write nothing. They reject a transaction whose premise no longer holds.
- The other changes merge one fact into an object, and are safe under concurrent modification. They
  are ignored if the object was deleted or has already advanced further.

A transaction is a sequence of changes that is applied atomically. All timestamps are Unix seconds.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated

from cluster.model.cluster import Cluster
from cluster.model.generic_resources import GenericResource
from cluster.model.https.acme_certificate import AcmeCertificate
from cluster.model.ids import FileId, NetworkId, NodeId, ServiceId, TaskId
from cluster.model.local_image import ImageCopies, ImageTag
from cluster.model.network import Network
from cluster.model.node import Absence, Node, NodeDescription, NodeState
from cluster.model.protocol_level import Since
from cluster.model.restore import STACK_RESTORES, Restore
from cluster.model.secret_config import RETIRED_VALUES, SecretOrConfig
from cluster.model.service import (
    OUTAGES,
    Endpoint,
    JobRuns,
    NetworkAttachmentSpec,
    Outage,
    Placement,
    PortSpec,
    Service,
    UpdateStatus,
)
from cluster.model.standalone import ContainerRestart
from cluster.model.task import KEPT_HOSTNAMES, Attachment, Task, TaskState, TaskStatus
from cluster.model.task_data import FOUND_DATA, TaskData
from cluster.model.volume import LAST_EXPORTS, VolumeBinding, VolumeMove

PREMISES = Since(2, "checks of delayed changes")
SERIAL_REQUESTS = Since(3, "the ordering of concurrent requests")
RELEASED_VIPS = Since(4, "the record of released VIPs")

ABSENT = 0
"""The expected version (`expect`) with which a change requires that its object is new."""


@dataclass(frozen=True, slots=True)
class PutCluster:
    """Create or replace the cluster object."""

    cluster: Cluster
    expect: int | None = None
    """The object's required version, `ABSENT` if it must not exist, or None for no check."""


@dataclass(frozen=True, slots=True)
class PutNode:
    """Create or replace a node. Rejected if the node was removed from the cluster."""

    node: Node
    expect: int | None = None


@dataclass(frozen=True, slots=True)
class DeleteNode:
    """Delete a node, bar it from reconnecting, and orphan its tasks, except completed replicas."""

    id: NodeId
    expect: int | None = None
    timestamp: float = 0.0
    """Time of the removal in Unix seconds. If 0, the node is not barred from reconnecting."""


@dataclass(frozen=True, slots=True)
class PutNetwork:
    """Create or replace a network. Rejected if another network has the same name."""

    network: Network
    expect: int | None = None


@dataclass(frozen=True, slots=True)
class DeleteNetwork:
    """Delete a network. Rejected while a service or task is attached to it."""

    id: NetworkId
    ignored_tasks: tuple[TaskId, ...] = ()
    """Tasks on the network that are marked to be stopped, but whose nodes are unreachable.

    They do not block the deletion. The network's VXLAN ID stays reserved until they have stopped.
    """


@dataclass(frozen=True, slots=True)
class PutService:
    """Create or replace a service.

    The change is rejected if another service has the same name or a conflicting published port.
    `Service.spec_version` increases if the task spec differs. The existing endpoint is kept; the
    allocator later replaces the parts that no longer match.
    """

    service: Service
    expect: int | None = None


@dataclass(frozen=True, slots=True)
class SetUpdateStatus:
    """Record the progress of a service's rolling update.

    The change is ignored if the current status differs from `expect`, which means that a newer
    update has begun.

    It does not increase the service's version. Otherwise, a user's concurrent `docker service
    update` would fail with "update out of sequence".
    """

    id: ServiceId
    status: UpdateStatus
    expect: UpdateStatus | None


@dataclass(frozen=True, slots=True)
class RollBackService:
    """Restore a service's previous spec after a failed update.

    The change is ignored if the current status differs from `expect`, or if the previous spec is no
    longer valid (see `state.ports.can_roll_back`).
    """

    id: ServiceId
    status: UpdateStatus
    expect: UpdateStatus | None


@dataclass(frozen=True, slots=True)
class DeleteService:
    """Delete a service; the orchestrator then removes its tasks."""

    id: ServiceId
    released_at: Annotated[float, RELEASED_VIPS] = 0.0
    """The time with which its VIPs are recorded as released. If 0, they are not recorded."""


@dataclass(frozen=True, slots=True)
class PutTask:
    """Create a task. Ignored if a task with the same ID exists."""

    task: Task


@dataclass(frozen=True, slots=True)
class PutGuest:
    """Create a guest, or replace its settings and keep its address and status.

    The change is rejected if another guest has the same name, or if a port is unavailable.
    """

    task: Task


@dataclass(frozen=True, slots=True)
class DeleteTask:
    """Delete a task from the replicated state. Ignored if the task does not exist."""

    id: TaskId


@dataclass(frozen=True, slots=True)
class AllocateNetwork:
    """Store the VNI, subnet and gateway that were allocated to a network.

    The change is rejected if a new network has named a subnet from the pool meanwhile.
    """

    id: NetworkId
    vni: int
    subnet: str
    gateway: str
    subnet6: str = ""


@dataclass(frozen=True, slots=True)
class AllocateService:
    """Store the VIPs and published ports that were allocated to a service.

    The change is ignored if the service's version is no longer `version`, or if a dynamic port was
    taken meanwhile. The allocator then retries.
    """

    id: ServiceId
    endpoint: Endpoint
    version: int
    released_at: Annotated[float, RELEASED_VIPS] = 0.0
    """As in `DeleteService`, for the VIPs that `endpoint` lacks."""


@dataclass(frozen=True, slots=True)
class AllocateTask:
    """Store the IP addresses that were allocated to a NEW task, and advance it to PENDING."""

    id: TaskId
    attachments: tuple[Attachment, ...]
    timestamp: float


@dataclass(frozen=True, slots=True)
class ConnectTask:
    """Add a network to a standalone container's spec. The allocator follows with `AttachTask`."""

    id: TaskId
    network: NetworkAttachmentSpec
    """An overlay network or `bridge`. The latter needs no address and takes effect at once."""


@dataclass(frozen=True, slots=True)
class AttachTask:
    """Store the address that was allocated after `ConnectTask`, if it is still requested."""

    id: TaskId
    attachment: Attachment


@dataclass(frozen=True, slots=True)
class DisconnectTask:
    """Remove an overlay network or `bridge` from a standalone container, if it has it."""

    id: TaskId
    network: NetworkId


@dataclass(frozen=True, slots=True)
class ChangeContainer:
    """Change the name or the restart policy of a standalone container."""

    id: TaskId
    name: str = ""
    restart: ContainerRestart | None = None


@dataclass(frozen=True, slots=True)
class RequestRun:
    """Mark a standalone container as waiting to start. The allocator follows with `BeginRun`."""

    id: TaskId
    after: int
    """The container's current run. The change is ignored if a later one has begun."""


@dataclass(frozen=True, slots=True)
class BeginRun:
    """Give a standalone container the addresses and ports of its next run, and make it READY."""

    id: TaskId
    after: int
    timestamp: float
    attachments: tuple[Attachment, ...] = ()
    gateway_host: int = 0
    host_ports: tuple[PortSpec, ...] = ()
    error: str = ""
    """If set, the run fails with this error instead."""


@dataclass(frozen=True, slots=True)
class AssignTask:
    """Assign a PENDING task to a node, unless a port that was chosen for it has been taken."""

    id: TaskId
    node: NodeId
    gateway_host: int
    timestamp: float
    host_ports: tuple[PortSpec, ...] = ()
    """The task's host-mode ports, if the scheduler chose a number for any of them."""
    generic_resources: tuple[GenericResource, ...] = ()
    kept_hostname: Annotated[str, KEPT_HOSTNAMES] = ""


@dataclass(frozen=True, slots=True)
class SetDesiredState:
    """Advance a task's desired state. Ignored if `state` is not later than the current one."""

    id: TaskId
    state: TaskState


@dataclass(frozen=True, slots=True)
class SetPlacement:
    """Bring a task up to date with a service spec that differs only in its placement."""

    id: TaskId
    placement: Placement
    spec_version: int


@dataclass(frozen=True, slots=True)
class SetTaskData:
    """Replace a task's `data` and `is_data_reviewed`."""

    since = FOUND_DATA
    id: TaskId
    data: TaskData
    is_reviewed: bool = False


@dataclass(frozen=True, slots=True)
class ReportStatus:
    """Record the observed status of a task. Ignored if a later state is already recorded.

    `node` must be the task's node. It is None when a manager reports on an unscheduled task.
    """

    id: TaskId
    node: NodeId | None
    status: TaskStatus


@dataclass(frozen=True, slots=True)
class SetNodeState:
    """Record a node's liveness state, such as READY or DOWN, as determined by the leader."""

    id: NodeId
    state: NodeState
    message: str
    timestamp: float = 0.0
    """Time of the change in Unix seconds. If 0, the node's `updated_at` is left unchanged."""
    absence: Absence | None = None


@dataclass(frozen=True, slots=True)
class DescribeNode:
    """Record the description and addresses that a node reported when it registered."""

    id: NodeId
    description: NodeDescription
    address: str
    gossip_port: int
    data_address: str
    manager_address: str


@dataclass(frozen=True, slots=True)
class PutFile:
    """Create a secret or config. Rejected if its name is in use or it exceeds the size quota."""

    file: SecretOrConfig


@dataclass(frozen=True, slots=True)
class RelabelFile:
    """Change the name and labels of a secret or config. Its data is immutable."""

    id: FileId
    name: str
    labels: dict[str, str]
    timestamp: float
    replaced: str = ""
    """The secret's or config's former name, if it is renamed to make way for a newer version.

    The value is stored in `SecretOrConfig.replaced`.
    """
    expect: int | None = None
    retired: Annotated[tuple[bytes, ...], RETIRED_VALUES] = field(default=(), repr=False)
    """If not empty, the new value of `SecretOrConfig.retired`."""


@dataclass(frozen=True, slots=True)
class DeleteFile:
    """Delete a secret or config. Rejected while a service uses it."""

    id: FileId


@dataclass(frozen=True, slots=True)
class PutCertificate:
    """Create or replace an ACME certificate for HTTPS hostnames."""

    certificate: AcmeCertificate
    expect: int | None = None


@dataclass(frozen=True, slots=True)
class DeleteCertificate:
    """Delete an ACME certificate. Ignored if it does not exist."""

    key: str


@dataclass(frozen=True, slots=True)
class PutVolumeBinding:
    """Create or replace the record of which node stores a replica's volume."""

    binding: VolumeBinding


@dataclass(frozen=True, slots=True)
class ReleaseVolume:
    """Stop tying replicas to the node that stores their volume, so that they can run elsewhere.

    This applies to all replicas that use the named volume on one node.
    """

    volume: str
    node: NodeId


@dataclass(frozen=True, slots=True)
class RecordExport:
    """Set `exported_at` in the bindings of a volume to a node, unless they have a later time."""

    since = LAST_EXPORTS
    volume: str
    node: NodeId
    exported_at: float


@dataclass(frozen=True, slots=True)
class BeginMove:
    """Start moving volumes to another node.

    The change is rejected if one of the volumes is already being moved. It is also rejected if the
    source node has only an outdated copy that an earlier move left behind.
    """

    move: VolumeMove


class MoveStep(StrEnum):
    """A state transition of a volume move between two nodes."""

    RENEW = "renew"
    CONFIRM_STOP = "confirm-stop"
    INSTALL = "install"
    """The step just before the copied volumes become visible on the target node.

    It marks those copies as stale, so that no task uses them if the move is then aborted.
    """
    COMPLETE = "complete"
    """The final step, which makes the target node's copies of the volumes the current ones.

    The replicas that use the volumes are tied to the target node from then on, and the copies on
    the source node are marked as stale.
    """
    ABORT = "abort"


@dataclass(frozen=True, slots=True)
class AdvanceMove:
    """Apply one step to a volume move.

    If the move is not in progress, INSTALL and COMPLETE are rejected and other steps are ignored.
    """

    id: str
    step: MoveStep
    exported_hostnames: Annotated[tuple[tuple[str, str], ...], KEPT_HOSTNAMES] = ()
    """To complete a restore, the `owner` and `hostname` of each binding in the export."""


@dataclass(frozen=True, slots=True)
class BeginRestore:
    """Record a stack restore before its upload, and abort any other upload for the same stack."""

    since = STACK_RESTORES
    restore: Restore


class RestoreStep(StrEnum):
    """A state transition of a stack restore."""

    RENEW = "renew"
    ABORT = "abort"
    COMMIT = "commit"
    """All copies are verified on their nodes. From here on, the restore only goes forward."""
    CONFIRM_STOP = "confirm-stop"
    INSTALL = "install"
    """The node of a copy has put it in the place of the old data."""
    FAIL = "fail"
    """An attempt to install a copy has failed, and will be repeated."""
    START = "start"
    CLEAN = "clean"
    """The node of a copy has deleted its staging directory."""


@dataclass(frozen=True, slots=True)
class AdvanceRestore:
    """Apply one step to a stack restore. See `cluster.state.restores`."""

    since = STACK_RESTORES
    id: str
    step: RestoreStep
    number: int = 0
    """The number of a copy. For `START`, the number of stages that may run."""
    timestamp: float = 0.0
    error: str = ""


@dataclass(frozen=True, slots=True)
class ForgetStaleCopy:
    """Record that a node deleted the outdated copy of a volume that a move had left behind.

    Tasks on that node may then use a volume with this name again.
    """

    volume: str
    node: NodeId


@dataclass(frozen=True, slots=True)
class SetImageTag:
    """Record the local image that a tag resolves to, or delete the record if `tag` is None."""

    name: str
    tag: ImageTag | None
    replaces: str | None = None
    """If set, the change is ignored unless the tag has this digest. Empty matches a missing tag."""


@dataclass(frozen=True, slots=True)
class SetImageCopies:
    """Record the nodes that keep a local image, or delete the record if `copies` is None.

    The record keeps its `granted` nodes.
    """

    digest: str
    copies: ImageCopies | None


@dataclass(frozen=True, slots=True)
class GrantImage:
    """Allow a node to fetch a local image before it has a task. Ignored if the image is unused."""

    digest: str
    node: NodeId


@dataclass(frozen=True, slots=True)
class SetJobRuns:
    """Record the state of a scheduled job, and create the task of a new run along with it.

    The whole change is ignored if the current state differs from `expect`. It does not increase the
    service's version, so a run does not make a concurrent deployment fail.
    """

    id: ServiceId
    runs: JobRuns
    expect: JobRuns
    task: Task | None = None


@dataclass(frozen=True, slots=True)
class SetOutage:
    """Record the beginning or the end of a service's outage.

    It does not increase the service's version, so it does not make a concurrent deployment fail.
    """

    id: ServiceId
    outage: Outage | None
    since = OUTAGES


class Premise:
    """A change that writes nothing, but may reject its transaction."""

    since = PREMISES


@dataclass(frozen=True, slots=True)
class ExpectUser(Premise):
    """Require that an API user's certificate is not revoked."""

    fingerprint: str
    """`User.fingerprint` in hexadecimal."""


@dataclass(frozen=True, slots=True)
class ExpectVolume(Premise):
    """Require that no move or restore of a volume has begun since it had `version`."""

    volume: str
    version: int
    """The volume's entry in `Snapshot.volume_versions`, or 0."""


@dataclass(frozen=True, slots=True)
class ExpectSpecs(Premise):
    """Require that nothing which the checks of a request read has been written since `version`.

    It must be the first change of its transaction, because the others advance that version.
    """

    since = SERIAL_REQUESTS
    version: int
    """`Snapshot.specs_version`."""


@dataclass(frozen=True, slots=True)
class SetTurn:
    """Add a manager to the end of `Snapshot.turns` unless it is there, or remove it."""

    since = SERIAL_REQUESTS
    manager: NodeId
    is_waiting: bool


Change = (
    PutCluster | PutNode | DeleteNode | PutNetwork | DeleteNetwork | PutService | DeleteService
    | PutTask | DeleteTask | AllocateNetwork | AllocateService | AllocateTask | AssignTask
    | SetDesiredState | ReportStatus | SetNodeState | DescribeNode | SetUpdateStatus
    | RollBackService | PutFile | RelabelFile | DeleteFile | PutCertificate | DeleteCertificate
    | PutVolumeBinding | ReleaseVolume
    | BeginMove | AdvanceMove | ForgetStaleCopy | PutGuest
    | ConnectTask | AttachTask | DisconnectTask | ChangeContainer | RequestRun | BeginRun
    | SetImageTag | SetImageCopies | GrantImage | SetJobRuns | SetPlacement
    | ExpectUser | ExpectVolume | ExpectSpecs | SetTurn
    | SetOutage | SetTaskData
    | BeginRestore | AdvanceRestore
    | RecordExport
)  # fmt: skip

CHANGES: tuple[type[Change], ...] = (
    PutCluster, PutNode, DeleteNode, PutNetwork, DeleteNetwork, PutService, DeleteService,
    PutTask, DeleteTask, AllocateNetwork, AllocateService, AllocateTask, AssignTask,
    SetDesiredState, ReportStatus, SetNodeState, DescribeNode, SetUpdateStatus, RollBackService,
    PutFile, RelabelFile, DeleteFile, PutCertificate, DeleteCertificate, PutVolumeBinding,
    ReleaseVolume,
    BeginMove, AdvanceMove, ForgetStaleCopy, PutGuest,
    ConnectTask, AttachTask, DisconnectTask, ChangeContainer, RequestRun, BeginRun,
    SetImageTag, SetImageCopies, GrantImage, SetJobRuns, SetPlacement,
    ExpectUser, ExpectVolume, ExpectSpecs, SetTurn,
    SetOutage, SetTaskData,
    BeginRestore, AdvanceRestore,
    RecordExport,
)  # fmt: skip
"""All change types. The position of a type is its tag on the wire, so only append to this tuple."""
