"""The declarations of all `hivewire.*` labels, and the settings that they stand for (pure).

The class that declares a label determines how far its value travels. Each class is passed on whole.

Invariants:
    The labels are the only source of the settings. The API parses them for every new spec, and a
    spec stores both, so a rollback restores both.
    A change of these labels replaces no task, except for `hivewire.devices`.
"""

import difflib
import re
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from posixpath import normpath
from typing import Annotated

import msgspec

from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import ID_LENGTH, NodeId
from cluster.model.label_names import (
    DEVICES_LABEL,
    HTTPS_LABEL,
    JOB_OF_LABEL,
    MISSED_RUNS_LABEL,
    READY_LABEL,
    SCHEDULE_LABEL,
    TIMEZONE_LABEL,
    ZONE_LABEL,
)
from cluster.model.protocol_level import Since
from cluster.model.syntax.devices import DEVICES_MAX, Device, parse_devices
from cluster.model.syntax.label_values import (
    BOOLEAN,
    DURATION,
    DURATION_S_MAX,
    Label,
    Requirement,
    Syntax,
    declared_labels,
    one_of,
    read_labels,
)
from cluster.model.syntax.port_labels import ADDRESS, FROM, PORT_LABEL, port_label, split_port_label
from cluster.model.syntax.schedule import SCHEDULE, TIMEZONE
from dataplane.egress import DESTINATIONS_MAX, EgressPolicy, parse_destination

NODE_BOUND_LABEL = "hivewire.node-bound"
AT_MOST_ONE_LABEL = "hivewire.at-most-one"
SHARED_VOLUMES_LABEL = "hivewire.shared-volumes"
SHARED_PATHS_LABEL = "hivewire.shared-paths"
SHARED_PATHS_MAX = 100
NEAR_VOLUMES_LABEL = "hivewire.near-volumes"
NEAR_VOLUMES_MAX = 100
STOP_DELAY_LABEL = "hivewire.stop-delay"
ATTACHED_LABEL = "hivewire.attached"
REPLACEMENT_DELAY_S_MAX = DURATION_S_MAX
"""Longest configurable delay before the tasks of a DOWN node are replaced.

A longer delay would have no effect, because such tasks are marked ORPHANED after one day.
"""
VOLUMES_MISSING_LABEL = "hivewire.volumes-missing"
"""Node label that marks a node whose volumes may be missing or outdated after a restore.

Replicas that kept their data on this node might not find it. They therefore do not start
until the operator sets the node's availability to `active`.
"""
UNCHECKED_LABEL = "hivewire.unchecked"
"""Node label that marks a new node which `hivewire machine add` has paused until it is checked.

The command activates only nodes with this label, so a node that an operator paused stays paused.
"""
PUBLISH_LABEL = "hivewire.attach.publish"
"""Node label that lets a worker's guests publish ports on every node."""
ATTACH_CONSTRAINT_LABEL = "hivewire.attach.constraint"
"""Network label that selects the nodes whose containers and guests may join the network."""
PORT_ADDRESSES_MAX, PORT_SOURCES_MAX = 4, 32
"""Limits for the restrictions of one port, which must fit a gossip record together."""
HOSTNAMES_MAX = HTTPS_SOURCES_MAX = 100
TRUSTED_PROXIES_MAX = 1000
"""Enough for the published ranges of several CDNs."""
_ANY_PORT = "PORT"
"""Stands for the number of a published port in the name of a label."""
ALLOW_LABEL = "hivewire.allow"
EGRESS_LABEL = "hivewire.egress"
ANTI_SPOOFING_LABEL = "hivewire.anti-spoofing"
LINK_LOCAL_LABEL = "hivewire.allow-link-local"
SOCKETCALL_LABEL = "hivewire.allow-socketcall"
_PREFIX = "hivewire."
ALLOWED_NAMES_MAX = 100
REQUESTS_MAX = 1_000_000
READINESS = Since(3, f"label {READY_LABEL}")
COMMAND_LENGTH_MAX = 4096
_MISWRITTEN_ARRAY = re.compile(r"\[[^\s\[]|\[\s+[^\s$`]+\s+\]$")
"""The start of text that is neither JSON nor a useful test with the shell's `[` or `[[`.

The shell would pass `[ '/check' ]` without running anything, because that word is not empty.
"""
_CALLER = re.compile(rf"[A-Za-z0-9][A-Za-z0-9_.-]{{0,62}}(@[a-z0-9]{{{ID_LENGTH}}})?")
_VOLUME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,254}")
_RATE = re.compile(r"([1-9][0-9]{0,6})/([smh])")
_PERIODS_S = {"s": 1, "m": 60, "h": 3600}


class Balance(StrEnum):
    """The choice of replica for a connection to a VIP, a published port or an HTTPS hostname."""

    ROUND_ROBIN = "round-robin"
    CLIENT_IP = "client-ip"
    """The same replica for all connections from one address (see `dataplane.affinity`)."""
    LOCAL = "local"
    """Round robin among the serving replicas of the balancing node, or all if it has none."""
    ZONE = "zone"
    """Round robin among the serving replicas in that node's zone, or all if it has none."""

    @property
    def since(self) -> Since | None:
        """The protocol level that all nodes need to understand this method."""
        return Since(2, "label hivewire.balance=zone") if self is Balance.ZONE else None

    def preferred_nodes(self, own: NodeId, zones: Mapping[NodeId, str]) -> frozenset[NodeId]:
        """Return the nodes whose replicas get all connections of node `own`, while any serves.

        Args:
            own: The balancing node.
            zones: The zone of each node, which is empty if it has none.
        """
        if self is Balance.LOCAL:
            return frozenset({own})
        if self is Balance.ZONE and zones.get(own):
            return frozenset(node for node, zone in zones.items() if zone == zones[own])
        return frozenset()


@dataclass(frozen=True, slots=True)
class RateLimit:
    """The number of requests that one client address may send to one node in a period."""

    requests: int
    period_s: int


def _callers(text: str) -> tuple[str, ...] | None:
    names = [name.strip() for name in text.split(",")] if text.strip() else []
    if len(names) > ALLOWED_NAMES_MAX or not all(map(_CALLER.fullmatch, names)):
        return None
    return tuple(sorted({name.lower() for name in names}))


def _destinations(text: str) -> tuple[str, ...] | None:
    items = text.split(",") if text.strip() else []
    with suppress(ValueError):
        if len(items) <= DESTINATIONS_MAX:
            return tuple(sorted({str(parse_destination(item.strip())) for item in items}))
    return None


def _volume_names(text: str) -> tuple[str, ...] | None:
    names = tuple(name.strip() for name in text.split(","))
    return names if all(map(_VOLUME.fullmatch, names)) and len(names) <= NEAR_VOLUMES_MAX else None


def _host_paths(text: str) -> tuple[str, ...] | None:
    paths = tuple(normpath(path.strip()) for path in text.split(","))
    is_valid = all(it.startswith("/") and it.strip("/") and it.isprintable() for it in paths)
    return paths if is_valid and len(paths) <= SHARED_PATHS_MAX else None


def _service_name(text: str) -> str | None:
    return text if _CALLER.fullmatch(text) and "@" not in text else None


def _command(text: str) -> tuple[str, ...] | None:
    """Return the arguments in a JSON array, or those that run any other text in a shell."""
    line = text.strip()
    if not line or len(line) > COMMAND_LENGTH_MAX:
        return None
    try:
        arguments = msgspec.json.decode(line, type=tuple[str, ...])
    except UnicodeError:
        return None
    except msgspec.MsgspecError:
        arguments = () if _MISWRITTEN_ARRAY.match(line) else ("/bin/sh", "-c", line)
    has_program = bool(arguments and arguments[0])
    return arguments if has_program and "\0" not in "".join(arguments) else None


def _rate_limit(text: str) -> RateLimit | None:
    match = _RATE.fullmatch(text)
    if match is None or int(match[1]) > REQUESTS_MAX:
        return None
    return RateLimit(int(match[1]), _PERIODS_S[match[2]])


_NAMES = f"{ALLOWED_NAMES_MAX} service names or GUEST@NODE_ID, separated by commas"
_CALLERS = Syntax(f"Up to {_NAMES}", f"up to {_NAMES}", _callers)
_DESTINATIONS = Syntax(
    f"Up to {DESTINATIONS_MAX} of `NAME:PORT`, `*.DOMAIN:PORT` or `CIDR[:PORT]`, separated by "
    "commas",
    f"up to {DESTINATIONS_MAX} names with a port, or addresses and CIDRs with an optional port, "
    "such as api.example.com:443,*.example.net:443,192.0.2.0/24:5432,[2001:db8::/48]:25",
    _destinations,
)
_VOLUME_NAMES = f"{NEAR_VOLUMES_MAX} volume names, separated by commas"
_HOST_PATHS = f"{SHARED_PATHS_MAX} absolute paths other than /, separated by commas"
_COMMAND = Syntax(
    "A shell command, or a JSON array of a program and its arguments",
    f'a shell command or a JSON array such as ["/check", "--primary"], of at most '
    f"{COMMAND_LENGTH_MAX} characters",
    _command,
)
_RATE_LIMIT = Syntax(
    "Requests per second, minute or hour, such as `100/s`, `600/m` or `50/h`",
    f"1 to {REQUESTS_MAX} requests per second, minute or hour, such as 100/s or 10/m",
    _rate_limit,
)


class TrafficSettings(msgspec.Struct, frozen=True, omit_defaults=True):
    """The settings that reach every node that sends traffic to the service.

    They are part of each signed endpoint record, whose size is limited, so values must be short.
    """

    balance: Annotated[
        Balance,
        Label(
            "hivewire.balance",
            one_of({it.value: it for it in Balance}),
            "Selects the replica for a connection to the VIP, a published port or an HTTPS "
            "hostname: each in turn, always the same one for a client address, or one on the same "
            "node or in the same zone if any.",
            requires=Requirement.LOAD_BALANCER,
        ),
    ] = Balance.ROUND_ROBIN


DEFAULT_STOP_DELAY_S = 2.0
"""The longest stop delay of a service without `hivewire.stop-delay`, as in Docker Swarm."""


class ServiceSettings(msgspec.Struct, frozen=True, omit_defaults=True):
    """The settings that reach the managers and the nodes that run the service's tasks."""

    traffic: TrafficSettings = TrafficSettings()
    allowed_names: Annotated[
        tuple[str, ...] | None,
        Label(
            ALLOW_LABEL,
            _CALLERS,
            "Admits only these callers, and the service's own replicas. In a stack, `api` means "
            "the stack's service `api` if there is one. Published ports and HTTPS hostnames stay "
            "open.",
            default="Everything on the service's networks may connect",
            requires=Requirement.OVERLAY,
        ),
    ] = None
    """Sorted lowercase names (see `cluster.model.access`), or None if all callers are admitted."""
    egress: Annotated[
        tuple[str, ...] | None,
        Label(
            EGRESS_LABEL,
            _DESTINATIONS,
            "Allows connections only to these destinations outside the service's networks, and "
            "resolves no other outside names. A port applies to TCP and UDP. An empty value denies "
            "all egress.",
            default="All destinations",
        ),
    ] = None
    """Sorted entries (see `dataplane.egress`), or None if egress is not restricted."""
    anti_spoofing: Annotated[
        bool | None,
        Label(
            ANTI_SPOOFING_LABEL,
            BOOLEAN,
            "Drops packets that the tasks send on overlay networks from addresses other than "
            "their own. Set it to `false` for a task that routes for others.",
            default="`true`",
            requires=Requirement.OVERLAY,
        ),
    ] = None
    allows_link_local: Annotated[
        bool,
        Label(
            LINK_LOCAL_LABEL,
            BOOLEAN,
            "Allows the tasks to connect to 169.254.0.0/16. The range is blocked by default "
            "because cloud metadata services expose the host's credentials there.",
        ),
    ] = False
    allows_socketcall: Annotated[
        bool,
        Label(
            SOCKETCALL_LABEL,
            BOOLEAN,
            "Allows `socketcall(2)`, which most 32-bit x86 programs need for networking. The tasks "
            "can then open `AF_VSOCK` and `AF_ALG` sockets. A change applies only to new tasks, so "
            "use `service update --force`.",
        ),
    ] = False
    node_bound: Annotated[
        bool | None,
        Label(
            NODE_BOUND_LABEL,
            BOOLEAN,
            "Keeps each replica on the node that holds its data. With `true`, every writable "
            "bind mount binds a replica, whatever its source. With `false`, a replica may start on "
            "another node without its data, and each task gets new anonymous volumes.",
            default="Bound by writable local volumes and host directories",
        ),
    ] = None
    """None leaves it to the task's mounts. Use `volume.is_node_bound` for the result."""
    at_most_one: Annotated[
        bool | None,
        Label(
            AT_MOST_ONE_LABEL,
            BOOLEAN,
            "Prevents two tasks of the same replica from running at the same time.",
            default="`true` for unshared local data, and for one replica on a network file system",
        ),
    ] = None
    """None leaves it to the task's mounts. Use `volume.is_at_most_one` for the result."""
    shares_volumes: Annotated[
        bool,
        Label(
            SHARED_VOLUMES_LABEL,
            BOOLEAN,
            "Runs all replicas on the node of their volumes, so that they have the same files, and "
            "allows `start-first`. Do not set it on a database.",
        ),
    ] = False
    shared_paths: Annotated[
        tuple[str, ...],
        Label(
            SHARED_PATHS_LABEL,
            Syntax(f"Up to {_HOST_PATHS}", f"up to {_HOST_PATHS}", _host_paths),
            "Lets the service write to these host directories, and below them, together with other "
            "services and containers. Its other data stays protected.",
            default="None",
        ),
        Since(4, f"label {SHARED_PATHS_LABEL}"),
    ] = ()
    near_volumes: Annotated[
        tuple[str, ...],
        Label(
            NEAR_VOLUMES_LABEL,
            Syntax(f"Up to {_VOLUME_NAMES}", f"up to {_VOLUME_NAMES}", _volume_names),
            "Prefers the node of these volumes for the service's new volumes. `hivewire stack "
            "deploy` sets it on services that are connected through shared volumes.",
            default="No preference",
        ),
    ] = ()
    replacement_delay_s: Annotated[
        float | None,
        Label(
            "hivewire.replacement-delay",
            DURATION,
            "Sets how long the managers wait before they replace the tasks of a node that is down.",
            default="The cluster's setting (`hivewire swarm update --replacement-delay`)",
        ),
    ] = None
    drain_timeout_s: Annotated[
        float,
        Label(
            "hivewire.drain-timeout",
            DURATION,
            "Limits how long a task may keep running on a drained node while it waits to be "
            "replaced. Only `0s` also stops the service's last serving replica.",
        ),
    ] = 300.0
    stop_delay_s: Annotated[
        float | None,
        Label(
            STOP_DELAY_LABEL,
            DURATION,
            "Sets the time between a task's removal from load balancing and its stop signal. Use "
            "it with proxies that connect to task addresses directly.",
            default="2s, or less once the task has no open connection; 20s behind Traefik",
        ),
    ] = None
    schedule: Annotated[
        str,
        Label(
            SCHEDULE_LABEL,
            SCHEDULE,
            "Runs a replicated job at these times and with `hivewire job run JOB`, instead of when "
            "it is created or updated. Set it when you create the job.",
            default="No schedule",
        ),
    ] = ""
    schedule_timezone: Annotated[
        str,
        Label(
            TIMEZONE_LABEL,
            TIMEZONE,
            "Sets the time zone of the schedule.",
            default="`UTC`",
            requires=Requirement.SCHEDULE,
        ),
    ] = "UTC"
    skips_missed_runs: Annotated[
        bool,
        Label(
            MISSED_RUNS_LABEL,
            one_of({"one": False, "skip": True}),
            "Selects whether one run makes up for the due times at which the cluster had no "
            "leader.",
            default="`one`",
            requires=Requirement.SCHEDULE,
        ),
    ] = False
    is_attached: Annotated[
        bool,
        Label(
            ATTACHED_LABEL,
            BOOLEAN,
            "Marks a job of `service run`. Its output is held back for up to 30 seconds, until a "
            "client attaches.",
            requires=Requirement.SERIAL_JOB,
        ),
        Since(2, "`service run` without loss of output"),
    ] = False
    job_of: Annotated[
        str,
        Label(
            JOB_OF_LABEL,
            Syntax("Full name of a service", "the full name of a service", _service_name),
            "Marks a job of `pre_start` or `service run`. Access policies treat it as that "
            "service. If both write to an at-most-one volume, the service is stopped while the "
            "job runs.",
            default="None",
            requires=Requirement.SERIAL_JOB,
        ),
    ] = ""
    ready_command: Annotated[
        tuple[str, ...],
        Label(
            READY_LABEL,
            _COMMAND,
            "Sends new connections to the VIP, ports in ingress mode and HTTPS hostnames only to "
            "the replicas in which this command succeeds. It runs every second, and never stops a "
            "task.",
            default="Every replica that serves gets connections",
            requires=Requirement.BALANCED_SERVER,
        ),
        READINESS,
    ] = ()
    """The program and its arguments (see `cluster.model.task.Readiness`)."""

    @property
    def stop_delay_s_max(self) -> float:
        """The longest time between a task's removal from load balancing and its stop signal."""
        return DEFAULT_STOP_DELAY_S if self.stop_delay_s is None else self.stop_delay_s

    @property
    def egress_policy(self) -> EgressPolicy | None:
        """The policy that `egress` stands for."""
        return None if self.egress is None else EgressPolicy(self.egress)


@dataclass(frozen=True, slots=True)
class RequestOptions:
    """The treatment of one service's HTTP requests, which reaches every node's HAProxy.

    Services that share a hostname may differ in it.
    """

    strips_prefix: Annotated[
        bool,
        Label(
            f"{HTTPS_LABEL}.strip-prefix",
            BOOLEAN,
            "Removes the matched path prefix from each request. Requires HAProxy.",
        ),
    ] = False
    has_cookie: Annotated[
        bool,
        Label(
            f"{HTTPS_LABEL}.sticky",
            one_of({"cookie": True}),
            "Sets a cookie that keeps a client on the same task while it runs. Requires HAProxy.",
            default="Each request goes to the next task",
        ),
    ] = False
    is_compressed: Annotated[
        bool,
        Label(
            f"{HTTPS_LABEL}.compress",
            BOOLEAN,
            "Compresses text responses with gzip for clients that accept it. Requires HAProxy.",
        ),
    ] = False
    is_logged: Annotated[
        bool,
        Label(
            f"{HTTPS_LABEL}.log",
            BOOLEAN,
            "Records the service's requests for `hivewire service logs --access`. Requires "
            "HAProxy.",
        ),
    ] = False
    rate_limit: Annotated[
        RateLimit | None,
        Label(
            f"{HTTPS_LABEL}.rate-limit",
            _RATE_LIMIT,
            "Limits the requests that one client address sends to the service through one node. "
            "Further requests get status 429. Requires HAProxy.",
            default="No limit",
        ),
    ] = None


_COMPOUND_LABELS = (
    Label(
        HTTPS_LABEL,
        Syntax(f"Up to {HOSTNAMES_MAX} hostnames, each with an optional path, separated by commas"),
        "Serves the service under these hostnames on port 443 of every node. A wildcard such as "
        f"`*.example.com` matches one DNS label, and requires `{HTTPS_LABEL}.tls` or the "
        "managers' `acme-dns-hook`. With a path, as in `example.com/api`, the service gets only "
        "the requests for that path and those below it. Paths require HAProxy.",
        default="None",
    ),
    Label(
        f"{HTTPS_LABEL}.port",
        Syntax("Port number"),
        "Sets the task port to which the HTTPS proxy forwards connections.",
        default="The service's TCP target port, if it has exactly one",
    ),
    Label(
        f"{HTTPS_LABEL}.tls",
        Syntax("Name of a secret, or `passthrough`"),
        "Names the secret that holds the private key and certificate in PEM format. With "
        "`passthrough`, the tasks terminate TLS instead of the proxy.",
        default="The cluster obtains a certificate through ACME",
    ),
    Label(
        f"{HTTPS_LABEL}.challenge",
        Syntax("`dns`"),
        "Validates the hostnames with TXT records, so that the ACME server need not reach the "
        "cluster. Requires the managers' `acme-dns-hook`.",
        default="Only wildcards are validated with TXT records",
    ),
    Label(
        f"{HTTPS_LABEL}.client-ca",
        Syntax("Name of a secret"),
        "Requires a client certificate that is signed by one of the CAs in the secret. It cannot "
        "be combined with `passthrough`.",
        default="No client certificate is required",
    ),
    Label(
        f"{HTTPS_LABEL}.backend-protocol",
        Syntax("`http`, `h2`, `bytes`"),
        "Selects the protocol between the proxy and the tasks: HTTP/1.1, HTTP/2 or raw TCP. With "
        "`passthrough`, the protocol is always raw TCP. `h2` requires HAProxy.",
        default="`http`",
    ),
    Label(
        f"{HTTPS_LABEL}.proxy-protocol",
        Syntax("`1`, `2`"),
        "Sends the client's address to the tasks in a PROXY protocol header of this version. It "
        "cannot be combined with the settings that require HAProxy.",
        default="No header",
    ),
    Label(
        f"{HTTPS_LABEL}.peer",
        Syntax("`private`, `client`"),
        "Selects the source address of the proxy's connections to the tasks: one in 10.72.87.0/24, "
        "which only the proxy can have, or the client's. Raw TCP and `passthrough` always have the "
        "client's.",
        default="`private`, unless the hostname has had the client's address",
    ),
    Label(
        f"{HTTPS_LABEL}.balancers",
        Syntax("Up to 100 IP addresses or CIDRs, separated by commas"),
        "Lists the external load balancers, whose connections must start with a PROXY protocol "
        "header. The list applies to all hostnames, so all services that set it must agree.",
        default="None",
    ),
    Label(
        f"{HTTPS_LABEL}.trusted-proxies",
        Syntax(f"Up to {TRUSTED_PROXIES_MAX} IP addresses or CIDRs, separated by commas"),
        "Lists the CDNs, tunnels and HTTP load balancers whose `X-Forwarded-For` names the client. "
        "The list applies to all hostnames, so all services that set it must agree.",
        default="None",
    ),
    Label(
        f"{HTTPS_LABEL}.{FROM}",
        Syntax(f"Up to {HTTPS_SOURCES_MAX} IP addresses or CIDRs, separated by commas"),
        "Serves the hostnames only to these clients. Behind a listed load balancer or proxy, the "
        "address that it reports counts.",
        default="All clients",
    ),
    Label(
        f"{HTTPS_LABEL}.http2",
        BOOLEAN,
        "Offers HTTP/2 to the clients of the hostnames, whichever protocol the tasks use. Requires "
        "HAProxy.",
        default="`true` if anything else makes the hostname require HAProxy",
    ),
    Label(
        f"{HTTPS_LABEL}.hsts",
        Syntax("Duration of up to 2 years, such as `365d`"),
        "Adds `Strict-Transport-Security` to all responses of the hostnames. `0` makes browsers "
        "forget an earlier value. Requires HAProxy.",
        default="The value of another service of the hostname, or no header",
    ),
    Label(
        f"{HTTPS_LABEL}.redirect",
        Syntax("`SOURCE` or `SOURCE=TARGET` hostnames, separated by commas"),
        "Redirects all requests for each source to the same path of the target, by default the "
        "service's first hostname. The certificate must cover the sources. Requires HAProxy.",
        default="None",
    ),
    Label(
        f"{HTTPS_LABEL}.revision",
        Syntax("Whole number"),
        "Allows a change of the settings on which the services of a hostname must agree. Raise it "
        "in the same update. The hostname has the settings of the highest revision.",
        default="`0`",
    ),
    Label(
        port_label(_ANY_PORT, ADDRESS),
        Syntax(f"Up to {PORT_ADDRESSES_MAX} IP addresses or CIDRs, separated by commas"),
        f"Serves the published port `{_ANY_PORT}` only at those addresses of each node that match. "
        "`--publish ADDRESS:PORT:TARGET` and `host_ip` in a stack file set this label. "
        f"`{_ANY_PORT}` may be a range, such as `49152-65535`.",
        default="All addresses",
    ),
    Label(
        port_label(_ANY_PORT, FROM),
        Syntax(f"Up to {PORT_SOURCES_MAX} IP addresses or CIDRs, separated by commas"),
        f"Serves the published port `{_ANY_PORT}` only to these clients. A list without IPv6 "
        f"ranges denies all IPv6 clients. `{_ANY_PORT}` may be a range, such as `49152-65535`.",
        default="All clients",
    ),
)
"""The labels that depend on each other or on the service's ports, and so are parsed together.

See `cluster.model.https.settings` and `cluster.model.access`.
"""
_SETTINGS_LABELS = (
    *declared_labels(TrafficSettings).values(),
    *declared_labels(ServiceSettings).values(),
)
_DEVICES = Label(
    DEVICES_LABEL,
    Syntax(f"Up to {DEVICES_MAX} of `SOURCE[:TARGET][:PERMISSIONS]`, separated by commas"),
    "Lets the tasks open these character devices of their node. A change replaces the tasks. "
    "`hivewire stack deploy` sets it from Compose's `devices`.",
    default="None",
)
SERVICE_LABELS = (
    *_COMPOUND_LABELS,
    _DEVICES,
    *declared_labels(RequestOptions).values(),
    *_SETTINGS_LABELS,
)
"""All service labels. Any other with the prefix `hivewire.` is rejected as a likely misspelling."""
NETWORK_LABELS = (
    Label(
        ATTACH_CONSTRAINT_LABEL,
        Syntax("Constraints on `node.id`, `node.role` or `node.labels`, separated by commas"),
        "Allows only the nodes that meet all constraints to attach standalone containers and "
        "guests. A node that stops meeting them has its containers disconnected and its guests "
        "detached. Services are not affected. Requires an attachable network.",
        default="All nodes",
    ),
)
NODE_LABELS = (
    Label(
        ZONE_LABEL,
        Syntax("Any name"),
        "Names the node's site, for `hivewire.balance=zone` and the dashboard.",
        default="No zone",
    ),
    Label(
        VOLUMES_MISSING_LABEL,
        Syntax("`true`"),
        "Marks a node whose volumes may be missing or outdated after a restore of the cluster. "
        "Tasks that are bound to these volumes do not start. Restore any missing data, and then "
        "activate the node to remove the label.",
        default="Not set",
    ),
    Label(
        PUBLISH_LABEL,
        BOOLEAN,
        "Allows the guests of a worker to publish ports in ingress mode, that is, on every "
        "node, and keeps services from taking the ports of its standalone containers. This always "
        "applies to managers.",
        default="`false`",
    ),
    Label(
        UNCHECKED_LABEL,
        Syntax("Empty"),
        "Marks a node that `hivewire machine add` has paused until it passes the connectivity "
        "checks. Run the command again to repeat the checks and activate the node.",
        default="Not set",
    ),
)


def read_settings(labels: Mapping[str, str]) -> ServiceSettings:
    """Parse a service's labels.

    Raises:
        InvalidArgumentError: If a value is malformed, or a `hivewire.*` label is unknown.
    """
    reject_unknown_labels(labels, SERVICE_LABELS)
    traffic = read_labels(TrafficSettings, labels)
    return msgspec.structs.replace(read_labels(ServiceSettings, labels), traffic=traffic)


def read_devices(labels: Mapping[str, str]) -> tuple[Device, ...]:
    """Parse a service's devices, which belong to its task spec instead of its settings.

    Raises:
        InvalidArgumentError: If the label is malformed.
    """
    try:
        return parse_devices(labels.get(DEVICES_LABEL, ""))
    except ValueError as error:
        raise InvalidArgumentError(f"label {DEVICES_LABEL}: {error}") from None


def check_requirements(settings: ServiceSettings, unmet: Container[Requirement]) -> None:
    """Reject the settings that would have no effect on a service that lacks `unmet`.

    Raises:
        InvalidArgumentError: If such a setting differs from its default.
    """
    for group in (settings, settings.traffic):
        defaults = type(group)()
        for field, label in declared_labels(type(group)).items():
            is_set = getattr(group, field) != getattr(defaults, field)
            if is_set and label.requires is not None and label.requires in unmet:
                raise InvalidArgumentError(f"label {label.name} {label.requires.value}")


def reject_service_labels(kind: str, labels: Mapping[str, str]) -> None:
    """Reject hivewire's service labels on another `kind` of object, where they have no effect.

    Raises:
        InvalidArgumentError: If `labels` contains a service setting or an access restriction.
    """
    names = [label.name for label in (*_SETTINGS_LABELS, _DEVICES)]
    for label in sorted(labels):
        if label in (*names, f"{HTTPS_LABEL}.{FROM}") or split_port_label(label):
            raise InvalidArgumentError(
                f"invalid {kind} label {label!r}: expected it on a service "
                "(`service create --label`, or `deploy.labels` in a stack file)"
            )


def reject_unknown_labels(labels: Iterable[str], declared: Iterable[Label]) -> None:
    """Check the names of an object's `hivewire.*` labels against those declared for its kind.

    Raises:
        InvalidArgumentError: If a name is unknown. The message suggests the closest known name.
    """
    known = [label.name for label in declared]
    endings = [label.removeprefix(_PREFIX) for label in known]
    for label in sorted(labels):
        is_literal = label in known and not label.startswith(f"{PORT_LABEL}.")
        if label.lower().startswith(_PREFIX) and not is_literal and not split_port_label(label):
            near = difflib.get_close_matches(label.lower().removeprefix(_PREFIX), endings, n=1)
            hint = (
                f"did you mean {_PREFIX}{near[0]}?"
                if near
                else f"expected one of {', '.join(known)}"
            )
            raise InvalidArgumentError(f"unknown label {label}: {hint}")
