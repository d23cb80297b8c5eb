"""The table of node states by API routes: which requests a node accepts in which state.

Each `Rule` is a row. `access.admitted` applies it before a handler runs, and the manual's
`reference/node-states.md` is generated from it.

Invariant: a row lists the states that it allows, so a new state refuses every route that could
destroy something. A state can change during a request, so the operations that change a membership
also exclude each other (see `cluster.node.member.lifecycle`).
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cache

from cluster.api.backend.cluster_store import ClusterStore, RaftView, Reachability
from cluster.api.backend.node_context import ActiveState, LocalState
from cluster.api.http import errors
from cluster.model.errors import ClusterError, ConflictError
from cluster.model.syntax.host_port import split_host_port

State = LocalState | ActiveState
STATES = tuple(it for it in (*LocalState, *ActiveState) if it is not LocalState.ACTIVE)
"""The table's columns, which are the values of `Membership.exact_state`."""
_INACTIVE, _PENDING, _LOCKED = LocalState.INACTIVE, LocalState.PENDING, LocalState.LOCKED
_WORKERS = (ActiveState.WORKER, ActiveState.DISCONNECTED)
_MANAGERS = (ActiveState.MANAGER, ActiveState.NO_QUORUM)
_CHANGING = (LocalState.JOINING, LocalState.LEAVING)
_INFORMED = (_INACTIVE, ActiveState.WORKER, ActiveState.MANAGER, ActiveState.MANAGER_STOPPED)
"""The states in which a node knows what its tasks need. A full disk stops a manager."""
_SEARCHING = (_PENDING, ActiveState.DISCONNECTED, ActiveState.NO_QUORUM)
"""The states in which a node is waiting for other nodes, usually briefly."""
_UNINFORMED = "this node's state is '{state}', so it does not know what the cluster needs"
LEAVE_WARNING = (
    "The only way to restore a swarm that has lost consensus is to reinitialize it with "
    "`--force-new-cluster`. Use `--force` to suppress this message."
)


@dataclass(frozen=True, slots=True, eq=False)
class Rule:
    """A group of routes, and the states that allow them."""

    routes: Mapping[str, str]
    """Glob patterns of paths, separated by spaces, by a glob pattern of the method."""
    allowed: Collection[State]
    refusal: str = "this node's state is '{state}': see `hivewire doctor`"
    """The error message. It can contain `{state}`, `{error}` and `{managers}`."""
    refusals: Mapping[State, str] = field(default_factory=dict)
    """The messages for the states in which they differ from `refusal`."""
    override: str = ""
    """A query parameter that allows the routes on any member that is not leaving."""


CLUSTER = Rule(
    {
        "*": "/services* /tasks* /nodes* /secrets* /configs* /swarm /swarm/update /swarm/unlockkey "
        "/hivewire/services/* /hivewire/nodes/* /hivewire/secrets/* /hivewire/configs/* "
        "/hivewire/users* /hivewire/backup* /hivewire/addresses* /hivewire/revocations "
        "/hivewire/stacks/trial /hivewire/raft-index /hivewire/exports/* "
        "/hivewire/volume-bindings /hivewire/volume-moves /hivewire/stale-volumes "
        "/hivewire/volume-restores /hivewire/volume-hostnames /hivewire/stack-restores* "
        "/hivewire/tls-keys/* /hivewire/diagnose /hivewire/ui/actions /networks/create",
        "GET": "/hivewire/stacks/*/logs /hivewire/stacks/*/releases /hivewire/flows "
        "/hivewire/ui/flows",
        "DELETE": "/networks/{id}",
    },
    _MANAGERS,
    "{error}",
    {
        _INACTIVE: errors.NOT_IN_SWARM,
        _PENDING: errors.PREPARING,
        _LOCKED: errors.LOCKED,
        **dict.fromkeys(_WORKERS, errors.NOT_A_MANAGER + "{managers}"),
    },
)
CREATE = Rule({"POST": "/swarm/init /hivewire/restore"}, [_INACTIVE], errors.ALREADY_IN_SWARM)
RECOVER = Rule(
    {},  # `POST /swarm/init` with `ForceNewCluster`
    [_INACTIVE, _PENDING, *_MANAGERS, ActiveState.MANAGER_STOPPED],
    "{error}",
    {_LOCKED: errors.LOCKED, **dict.fromkeys(_WORKERS, errors.NOTHING_TO_RECOVER)},
)
JOIN = Rule(
    {"POST": "/swarm/join"}, [_INACTIVE, *_SEARCHING, LocalState.HELD], errors.ALREADY_IN_SWARM
)
LEAVE = Rule(
    {"POST": "/swarm/leave"},
    [*_WORKERS, LocalState.ERROR],
    "This node's state is '{state}', and leaving may erase the state of the swarm. Use `--force` "
    "to ignore this message.",
    {
        _INACTIVE: errors.NOT_PART_OF_SWARM,
        _LOCKED: errors.LEAVING_WHILE_LOCKED,
        **dict.fromkeys(_CHANGING, errors.BUSY),
    },
    override="force",
)
UNLOCK = Rule(
    {"POST": "/swarm/unlock"},
    [_LOCKED],
    "swarm is not locked",
    {_INACTIVE: errors.NOT_PART_OF_SWARM},
)
ACCEPT_HOST = Rule(
    {"POST": "/hivewire/accept-host"},
    [LocalState.HELD, _PENDING],
    "this host is not waiting to be accepted",
)
PRUNE = Rule(
    {"POST": "/containers/prune /images/prune /networks/prune /volumes/prune"},
    _INFORMED,
    _UNINFORMED + ". To free space anyway, remove images with `hivewire image rm --force IMAGE`",
)
REMOVE_IMAGE = Rule(
    {"DELETE": "/images/*"},
    _INFORMED,
    _UNINFORMED + ". Use --force to remove the image anyway",
    override="force",
)
REMOVE_VOLUME = Rule(
    {"DELETE": "/volumes/{id}"},
    [*_INFORMED, ActiveState.NO_QUORUM],  # the handler waits for an election
    _UNINFORMED + ". To delete it anyway, run `sudo hivewire volume rm --offline NAME` on its node",
    override="offline",
)
CHANGE_NODE = Rule(
    {
        "POST": "/containers/create /containers/*/start /containers/*/restart /containers/*/rename "
        "/containers/*/update /networks/*/connect /networks/*/disconnect /hivewire/attachments",
        "DELETE": "/containers/{id} /hivewire/attachments/{id}",
        "*": "/hivewire/volume-exports/* /hivewire/volume-staging/* /hivewire/volume-images "
        "/hivewire/volume-snapshots/* /hivewire/restored-copies/* /hivewire/task-pauses/*",
    },
    [_INACTIVE, _PENDING, *ActiveState],
)
ALWAYS = Rule(
    {
        "GET": "/version /info /events /metrics /system/df /containers/* /images/* /volumes* "
        "/networks* /distribution/* /hivewire/doctor /hivewire/gossip/* /hivewire/ui/* "
        "/hivewire/report* /hivewire/attachments* /hivewire/address-states* /hivewire/stats "
        "/hivewire/file-identity /hivewire/flow-records",
        "POST": "/containers/*/wait /containers/*/stop /containers/*/kill /containers/*/attach "
        "/containers/*/resize /containers/*/exec /containers/*/port-forward /containers/*pause "
        "/images/create /images/load /images/*/tag /images/*/push /volumes/create /auth /build* "
        "/session /commit /grpc /hivewire/task-logs /hivewire/access-log /hivewire/probes/* "
        "/hivewire/external-volumes",
        "PUT": "/volumes/{id}",
        "*": "/_ping /exec/* /containers/*/archive /plugins* /hivewire/image-uploads* "
        "/hivewire/image-copies/* /hivewire/challenges /hivewire/shutdown /hivewire/missing-paths",
    },
    STATES,
)
RULES = (
    CLUSTER, CREATE, RECOVER, JOIN, LEAVE, UNLOCK, ACCEPT_HOST, PRUNE, REMOVE_IMAGE, REMOVE_VOLUME,
    CHANGE_NODE, ALWAYS,
)  # fmt: skip
UNCLASSIFIED = Rule({}, [ActiveState.WORKER, ActiveState.MANAGER])
"""The rule of a route that matches no row. A test fails if there is such a route."""


@cache
def rule_of(method: str, path: str) -> Rule:
    """Return the row for a route's method and path, as the route declares them."""
    for rule in RULES:
        patterns = " ".join(it for key, it in rule.routes.items() if fnmatchcase(method, key))
        if any(fnmatchcase(path, pattern) for pattern in patterns.split()):
            return rule
    return UNCLASSIFIED


def allows(rule: Rule, state: State, *, is_overridden: bool = False) -> bool:
    """Return a cell of the table. `is_overridden` is the value of the rule's `override`."""
    return state in rule.allowed or (is_overridden and state not in (_INACTIVE, *_CHANGING))


async def require(rule: Rule, backend: ClusterStore, *, is_overridden: bool = False) -> None:
    """Return if the node's state allows `rule`. If the node is starting, wait briefly for that.

    Raises:
        NodeRoleError: If it does not. The message is Docker's where Docker has one.
        ConflictError: Instead, if a member has nothing to unlock or to accept.
    """
    state = backend.membership().exact_state
    if state in _SEARCHING and not allows(rule, state, is_overridden=is_overridden):
        await backend.wait_until_ready()
    if not allows(rule, backend.membership().exact_state, is_overridden=is_overridden):
        raise _refusal(rule, backend)


def _refusal(rule: Rule, backend: ClusterStore) -> ClusterError:
    membership = backend.membership()
    state = membership.exact_state
    if rule is LEAVE and state in _MANAGERS:
        return errors.NodeRoleError(leave_warning(backend.raft_view()))
    hosts = ", ".join(split_host_port(it.address)[0] for it in membership.managers)
    text = rule.refusals.get(state, rule.refusal).format(
        state=state,
        error=membership.error or errors.BUSY,
        managers=hosts and f" Managers: {hosts}.",
    )
    is_conflict = rule in (UNLOCK, ACCEPT_HOST) and state is not _INACTIVE
    return ConflictError(text) if is_conflict else errors.NodeRoleError(text)


def leave_warning(raft: RaftView) -> str:
    """Return Swarm's error message for a manager that tries to leave without `--force`."""
    text = "You are attempting to leave the swarm on a node that is participating as a manager. "
    members = len(raft.reachability)
    reachable = sum(r is Reachability.REACHABLE for r in raft.reachability.values())
    if members <= 1:
        return (
            f"{text}Removing the last manager erases all current state of the swarm. Use "
            "`--force` to ignore this message. "
        )
    if reachable - 1 < members // 2 + 1:
        text += (
            f"Removing this node leaves {reachable - 1} managers out of {members}. Without a Raft "
            "quorum your swarm will be inaccessible. "
        )
    return text + LEAVE_WARNING
