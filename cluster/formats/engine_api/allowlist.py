"""The routes and fields that read-only users and workers may read (pure).

Invariant: a route or field that is not listed here is hidden. The manual's page
`reference/read-only.md` is generated from these declarations.

List a field only if operators have no reason to put a credential in it. An error message can quote
any field, such as the options of a failed mount, so list it as `ERROR` or `HEADLINE`.
"""

from collections.abc import Mapping

from cluster.formats.engine_api.fields import as_list, as_object
from cluster.formats.engine_api.request_keys import ANY_KEYS, KeyTree, MapOf
from cluster.model.label_names import READY_LABEL
from cluster.model.task import SCHEDULER_REASONS, Reason

HIDDEN = "(details require the admin role)"
ERROR = KeyTree()
"""Marks an error message, which is replaced according to the field `Reason` next to it."""
HEADLINE = KeyTree()
"""Marks a message of the form `TEXT` or `TEXT: ERROR`, whose `TEXT` quotes only listed fields."""
SERVICE_LABELS = KeyTree()
"""Marks a service's labels, which are visible except for the command in `hivewire.ready`."""
SUMMARIES: Mapping[str, str] = {
    Reason.IMAGE: "image not available",
    Reason.DISK_FULL: "no space for the image",
    Reason.STORAGE: "disk not available",
    Reason.BIND_SOURCE: "bind source path does not exist",
    Reason.TIME_ZONE_FILE: "bind source path does not exist",
    Reason.PORT: "port already in use",
    Reason.NO_COMMAND: "command not found",
    Reason.NOT_EXECUTABLE: "command not executable",
    Reason.EXITED: "non-zero exit",
    Reason.UNHEALTHY: "health check failed",
    Reason.OUT_OF_MEMORY: "out of memory",
    Reason.HOST_OUT_OF_MEMORY: "host out of memory",
}
"""The text that replaces an error. The scheduler's errors quote no hidden field, and are kept."""


def _tree(leaves: str = "", whole: str = "", /, **branches: KeyTree) -> KeyTree:
    """Return a tree in which the space-separated keys of `whole` are visible with any content."""
    return KeyTree(leaves, **dict.fromkeys(whole.split(), ANY_KEYS), **branches)


def _object(leaves: str = "", whole: str = "", /, **branches: KeyTree) -> KeyTree:
    """Return the tree of a cluster object, with the fields that all of them have."""
    return _tree(f"ID CreatedAt UpdatedAt {leaves}", f"Version {whole}", **branches)


_PORT = _tree("Name Protocol TargetPort PublishedPort PublishMode Addresses Sources")
_ENDPOINT_SPEC = _tree("Mode", Ports=_PORT)
_ATTACHMENT = _tree("Target Aliases")
_FILE = _tree("SecretID SecretName ConfigID ConfigName", File=_tree("Name UID GID Mode"))
_MOUNT = _tree("Type Name Source Target Destination Driver ReadOnly RW")
_CHECK = _tree("Interval Timeout Retries StartPeriod StartInterval")
_UPDATE = _tree("Parallelism Delay FailureAction Monitor MaxFailureRatio Order")
_SUBNET = _tree("Subnet IPRange Gateway", "AuxiliaryAddresses")
_RESOURCES = _tree("NanoCPUs MemoryBytes Pids", "GenericResources")
_TASK_SPEC = _tree(
    "ForceUpdate Runtime",
    Resources=_tree(Limits=_RESOURCES, Reservations=_RESOURCES),
    RestartPolicy=_tree("Condition Delay MaxAttempts Window"),
    Placement=_tree("Constraints MaxReplicas", "Preferences Platforms"),
    ContainerSpec=_tree(
        "Image Hostname TTY OpenStdin ReadOnly Init Isolation StopGracePeriod CapabilityAdd "
        "CapabilityDrop", "Labels", Mounts=_MOUNT, Secrets=_FILE, Configs=_FILE, Healthcheck=_CHECK,
    ),
    Networks=_ATTACHMENT, LogDriver=_tree("Name"),
)  # fmt: skip
_SERVICE_SPEC = _tree(
    "Name", "Mode", Labels=SERVICE_LABELS, TaskTemplate=_TASK_SPEC, UpdateConfig=_UPDATE,
    RollbackConfig=_UPDATE, Networks=_ATTACHMENT, EndpointSpec=_ENDPOINT_SPEC,
)  # fmt: skip
_CERTIFICATE = "Hostname State ExpiresAt RetryAt"
_PROBLEM = _tree("Kind Severity Subject Remedy Reason", Cause=HEADLINE)
_TASK = _object(
    "ServiceID Slot NodeID DesiredState Condition", "Labels JobIteration GenericResources",
    Spec=_TASK_SPEC,
    Status=_tree(
        "Timestamp State Message Reason TargetPorts", "ContainerStatus PortStatus", Err=ERROR,
        Readiness=_tree("Ready Stale", Err=ERROR),
    ),
    NetworksAttachments=_tree("Addresses", Network=_object("", "Spec DriverState IPAMOptions")),
)  # fmt: skip
_SERVICE = _object(
    "HttpsError HistorySince", "AccessPolicy HttpsPeers ImageCopies JobStatus ServiceStatus",
    Problems=_PROBLEM, Spec=_SERVICE_SPEC, PreviousSpec=_SERVICE_SPEC,
    Endpoint=_tree(Spec=_ENDPOINT_SPEC, Ports=_PORT, VirtualIPs=_tree("NetworkID Addr")),
    Certificate=_tree(_CERTIFICATE, Error=ERROR, Hostnames=_tree(_CERTIFICATE, Error=ERROR)),
    UpdateStatus=_tree("State StartedAt CompletedAt", Message=HEADLINE),
    Progress=_tree("Working Started Desired Stopping Slots FailedTask HasVacantSlot", Tasks=_TASK),
)  # fmt: skip
_NODE = _object(
    Spec=_tree("Name Role Availability", "Labels"), Problems=_PROBLEM,
    Description=_tree("Hostname", "Platform Resources Engine Networking TLSInfo"),
    Status=_tree("State Addr Message Conditions"), ManagerStatus=_tree("Leader Reachability Addr"),
)  # fmt: skip
_NETWORK = _tree(
    "Name Id Created Scope Driver EnableIPv4 EnableIPv6 Internal Attachable Ingress ConfigOnly "
    "TaskMTU", "Labels ConfigFrom Containers Peers Services",
    IPAM=_tree("Driver Options", Config=_SUBNET),
    Options=_tree(
        "encrypted com.docker.network.driver.mtu com.docker.network.driver.overlay.vxlanid_list"
    ),
)  # fmt: skip
_SECRET = _object(Spec=_tree("Name", "Labels", Templating=_tree("Name")))
_CONTAINER = _tree(
    "Id Name Names Created Image ImageID Status RestartCount Driver Platform", "Labels Ports",
    State=_tree(
        "Status Running Paused Restarting OOMKilled Dead Pid ExitCode StartedAt FinishedAt",
        Error=ERROR, Health=_tree("Status FailingStreak", Log=_tree("Start End ExitCode")),
    ),
    Config=_tree("Image Hostname Tty OpenStdin", "Labels ExposedPorts", Healthcheck=_CHECK),
    HostConfig=_tree(
        "NetworkMode AutoRemove CapAdd CapDrop Privileged ReadonlyRootfs Memory NanoCpus PidsLimit",
        "RestartPolicy PortBindings", LogConfig=_tree("Type"),
    ),
    Mounts=_MOUNT,
    NetworkSettings=_tree("Gateway IPAddress IPPrefixLen MacAddress", "Ports", Networks=MapOf(_tree(
        "NetworkID EndpointID Aliases DNSNames MacAddress Gateway IPAddress IPPrefixLen "
        "IPv6Gateway GlobalIPv6Address GlobalIPv6PrefixLen"
    ))),
)  # fmt: skip
_IMAGE = _tree(
    "Id ParentId RepoTags RepoDigests LocalTags Created Size SharedSize Containers Architecture Os",
    "Labels RootFS", Config=_tree("", "Labels ExposedPorts"),
)  # fmt: skip
_VOLUME = _tree("Name Driver Scope CreatedAt Mountpoint", "Labels UsageData")
_GUEST = _tree(
    "ID Name Kind Network NetworkID Node NodeID State Address Gateway Subnets MacAddress Path "
    "Interface DefaultRoute PublicKey Aliases AutoRemove", "Labels Tunnel",
    Ports=_PORT, Error=ERROR,
)  # fmt: skip
_INFO = _tree(
    "ID Name Labels ServerVersion OperatingSystem OSType Architecture KernelVersion NCPU MemTotal "
    "Containers ContainersRunning ContainersPaused ContainersStopped Images Driver LoggingDriver "
    "DefaultRuntime CgroupDriver MemoryLimit PidsLimit CpuCfsPeriod CpuCfsQuota IPv4Forwarding "
    "LiveRestoreEnabled IndexServerAddress DockerRootDir SecurityOptions SystemTime Warnings",
    "Plugins Runtimes GenericResources APIListen ContainerdCommit RuncCommit InitCommit",
    Swarm=_tree(
        "NodeID NodeAddr LocalNodeState ControlAvailable Error Nodes Managers", "RemoteManagers",
        Cluster=_object(
            "RootRotationInProgress DefaultAddrPool SubnetSize DataPathPort EncryptedPathPort "
            "EncryptNetworks GatewayAddrPool", "TLSInfo",
            Spec=_tree(
                "Name TLSConstraints IPv6Clients",
                "Labels Orchestration Raft Dispatcher EncryptionConfig",
                CAConfig=_tree("NodeCertExpiry RenewalGrace"),
            ),
        ),
    ),
)  # fmt: skip
_ADDRESS = _tree(
    "Address Constraints Interface Hook Holders",
    Nodes=_tree("ID Name State Interface", Detail=ERROR),
)
_GOSSIP = _tree(
    "ID Name Self State Since From FromName SuspicionEnds Address DataAddress Incarnation "
    "RoundTripSeconds RelayOnly Scope ScopeName Owner OwnerName Subscription Version "
    "CollectedVersion Records Tombstones SizeBytes Visible Written Key Deleted"
)
DASHBOARD = _tree(
    "", "viewer source nodes networks ingress floating loads links traffic balancers expiries logs "
    "log_notes",
    services=MapOf(_tree(
        "name image mode version ready desired level aliases ports hostnames certificate allow "
        "egress can_roll_back anti_spoofing balance counts_responses stack activity",
        "networks vips6",
        problem=HEADLINE, update=_tree("state started_at done", message=HEADLINE),
    )),
    tasks=MapOf(_tree(
        "name service node state level since is_serving guest ports restarts reason",
        "addresses addresses6",
        problem=ERROR,
    )),
    problems=MapOf(_tree(
        "kind severity subject remedy node services reason origins caused_by", cause=HEADLINE
    )),
    stacks=MapOf(_tree("release commit note")),
    volumes=MapOf(_tree("name node service state exported_at")),
    events=MapOf(_tree("at lane subject", text=HEADLINE)),
    replicas=MapOf(_tree("health last_line", "usage")),
)  # fmt: skip
"""The dashboard's tables."""
EVENT_ATTRIBUTES = _tree(
    "name oldName image type container driver destination propagation read/write execID exitCode "
    "execDuration signal height width reclaimed certificate state.old state.new role.old role.new "
    "availability.old availability.new conditions.old conditions.new image.old image.new "
    "replicas.old replicas.new updatestate.old updatestate.new certificate.hostname",
    **{"certificate.error": ERROR},
)  # fmt: skip
"""The attributes of an event, besides its object's labels."""

_ROUTES = {
    "/services /services/{id}": _SERVICE,
    "/tasks /tasks/{id}": _TASK,
    "/nodes /nodes/{id}": _NODE,
    "/networks /networks/{id}": _NETWORK,
    "/secrets /secrets/{id} /configs /configs/{id}": _SECRET,
    "/containers/json /containers/{id}/json": _CONTAINER,
    "/containers/{id}/top": _tree("Titles Processes"),
    "/images/json /images/{name:.+}/json": _IMAGE,
    "/volumes": _tree(Volumes=_VOLUME),
    "/volumes/{id}": _VOLUME,
    "/system/df": _tree("LayersSize Containers BuildCache", Images=_IMAGE, Volumes=_VOLUME),
    "/info": _INFO,
    "/events": EVENT_ATTRIBUTES,
    "/hivewire/ui/live /hivewire/ui/live/{id}": DASHBOARD,
    "/hivewire/attachments /hivewire/attachments/{id}": _GUEST,
    "/hivewire/addresses /hivewire/addresses/{address}": _ADDRESS,
    "/hivewire/address-states": MapOf(_tree("state interface", detail=ERROR)),
    "/hivewire/volume-bindings /hivewire/stale-volumes":
        _tree("Name Owner Slot NodeID Node NodeState Moving ExportedAt"),
    "/hivewire/gossip/members /hivewire/gossip/tables /hivewire/gossip/tables/{scope}": _GOSSIP,
    "/hivewire/flows /hivewire/ui/flows": _tree(
        "Warnings", Flows=_tree("Port Verdict Connections LastUsedAt", "Source Destination"),
        Suggestions=_tree("Service Stack IsScheduled Allow Egress ObservedSeconds Warnings"),
    ),
    "/hivewire/stacks/{name}/releases":
        _tree("Number CreatedAt User Commit Result RolledBack Current Images"),
    "/hivewire/doctor": _tree("Node Check Severity Text CausedBy"),
    "/services/{id}/logs /tasks/{id}/logs /containers/{id}/logs /hivewire/services/{id}/access-log "
    "/hivewire/stacks/{name}/logs "
    "/containers/{id}/stats /metrics /_ping /version /plugins /plugins/{id:.+}/json /hivewire/ui/ "
    "/hivewire/ui/app.js /hivewire/ui/app.css /hivewire/ui/icon.svg /hivewire/stats": ANY_KEYS,
}  # fmt: skip
VISIBLE: Mapping[str, KeyTree] = {
    path: tree for paths, tree in _ROUTES.items() for path in paths.split()
}
"""The visible fields of each GET route. The handler of a stream must apply them itself."""


def visible(value: object, tree: KeyTree, reason: str = "") -> object:
    """Return the part of a JSON value that a tree lists. A list's tree applies to each item.

    `reason` is the code of the value, if that is an error message.
    """
    if tree is ANY_KEYS:
        return value
    if tree is SERVICE_LABELS:
        return visible_labels(as_object(value) or {})
    if (items := as_list(value)) is not None:
        return [visible(item, tree) for item in items]
    if (fields := as_object(value)) is not None:
        code = str(fields.get("Reason") or fields.get("reason") or "")
        listed = ((key, tree.child(key)) for key in fields)
        return {key: visible(fields[key], child[1], code) for key, child in listed if child}
    return _visible_scalar(value, tree, reason)


def _visible_scalar(value: object, tree: KeyTree, reason: str) -> object:
    if tree is ERROR:
        return _redacted(str(value), reason)
    if tree is HEADLINE:
        text, separator, error = str(value).partition(": ")
        return text + separator + _redacted(error, reason)
    return value


def visible_labels[Value](labels: Mapping[str, Value]) -> dict[str, Value | str]:
    """Return labels with the value of `hivewire.ready` hidden, like every other command."""
    return {key: HIDDEN if key == READY_LABEL else value for key, value in labels.items()}


def _redacted(error: str, reason: str) -> str:
    if not error or reason in SCHEDULER_REASONS:
        return error
    return f"{SUMMARIES[reason]} {HIDDEN}" if reason in SUMMARIES else HIDDEN
