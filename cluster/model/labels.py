"""The catalog of `hivewire.*` labels, and the parsers of the duration labels (pure)."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from cluster.model.errors import InvalidArgumentError
from cluster.model.link_local import LINK_LOCAL_LABEL
from cluster.model.port_labels import ADDRESS, FROM, PORT_LABEL, port_label, split_port_label
from cluster.model.units import parse_duration_ns

NODE_BOUND_LABEL = "hivewire.node-bound"
AT_MOST_ONE_LABEL = "hivewire.at-most-one"
REPLACEMENT_DELAY_LABEL = "hivewire.replacement-delay"
DRAIN_TIMEOUT_LABEL = "hivewire.drain-timeout"
STOP_DELAY_LABEL = "hivewire.stop-delay"
DURATION_LABELS = (REPLACEMENT_DELAY_LABEL, DRAIN_TIMEOUT_LABEL, STOP_DELAY_LABEL)
REPLACEMENT_DELAY_S_MAX = 24 * 3600.0
"""Longest configurable delay before the tasks of a DOWN node are replaced.

A longer delay would have no effect, because such tasks are marked ORPHANED after one day.
"""
DURATION_S_MAX = REPLACEMENT_DELAY_S_MAX
DRAIN_TIMEOUT_S = 300.0
VOLUMES_MISSING_LABEL = "hivewire.volumes-missing"
"""Node label that marks a manager which was restored from a backup without its volume data.

Replicas that kept their data on this node would find empty volumes. They therefore do not start
until the operator sets the node's availability to `active`.
"""
UNCHECKED_LABEL = "hivewire.unchecked"
"""Node label that marks a new node which `hivewire machine add` has paused until it is checked.

The command activates only nodes with this label, so a node that an operator paused stays paused.
"""
PUBLISH_LABEL = "hivewire.attach.publish"
"""Node label that lets a worker's guests publish ports on every node."""
HTTPS_LABEL = "hivewire.https"
PORT_ADDRESSES_MAX, PORT_SOURCES_MAX = 4, 32
"""Limits for the restrictions of one port, which must fit a gossip record together."""
HOSTNAMES_MAX = HTTPS_SOURCES_MAX = 100
_ANY_PORT = "PORT"
"""Stands for the number of a published port in the names of `LABELS`."""
ALLOW_LABEL = "hivewire.allow"
ANTI_SPOOFING_LABEL = "hivewire.anti-spoofing"
BALANCE_LABEL = "hivewire.balance"
STACK_LABEL = "com.docker.stack.namespace"
"""Docker's label for the name of the stack that an object belongs to."""
_PREFIX = "hivewire."
_BOOLEAN = "`true`, `false`"


@dataclass(frozen=True, slots=True)
class LabelDefinition:
    """A label that hivewire interprets. The texts are Markdown, for the label reference."""

    name: str
    values: str
    default: str
    meaning: str
    applies_to: Literal["service", "node"] = "service"


LABELS = (
    LabelDefinition(
        HTTPS_LABEL,
        f"Up to {HOSTNAMES_MAX} hostnames, each with an optional path, separated by commas",
        "None",
        "Serves the service under these hostnames on port 443 of every node. A wildcard such as "
        f"`*.example.com` matches one DNS label, and requires `{HTTPS_LABEL}.tls`. With a path, "
        "as in `example.com/api`, the service gets only the requests for that path and those below "
        "it. Paths require HAProxy.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.port",
        "Port number",
        "The service's TCP target port, if it has exactly one",
        "Sets the task port to which the HTTPS proxy forwards connections.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.tls",
        "Name of a secret, or `passthrough`",
        "The cluster obtains a certificate through ACME",
        "Names the secret that holds the private key and certificate in PEM format. With "
        "`passthrough`, the tasks terminate TLS instead of the proxy.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.client-ca",
        "Name of a secret",
        "No client certificate is required",
        "Requires a client certificate that is signed by one of the CAs in the secret. It cannot "
        "be combined with `passthrough`.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.backend-protocol",
        "`http`, `h2`, `bytes`",
        "`http`",
        "Selects the protocol between the proxy and the tasks: HTTP/1.1, HTTP/2 or raw TCP. With "
        "`passthrough`, the protocol is always raw TCP. `h2` requires HAProxy.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.proxy-protocol",
        "`1`, `2`",
        "No header",
        "Sends the client's address to the tasks in a PROXY protocol header of this version. It "
        "cannot be combined with the settings that require HAProxy.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.balancers",
        "Up to 100 IP addresses or CIDRs, separated by commas",
        "None",
        "Lists the external load balancers, whose connections must start with a PROXY protocol "
        "header. The list applies to all hostnames, so all services that set it must agree.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.{FROM}",
        f"Up to {HTTPS_SOURCES_MAX} IP addresses or CIDRs, separated by commas",
        "All clients",
        "Serves the hostnames only to these clients. Behind a load balancer, the address in the "
        "PROXY protocol header counts.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.strip-prefix",
        _BOOLEAN,
        "`false`",
        "Removes the matched path prefix from each request. Requires HAProxy.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.http2",
        _BOOLEAN,
        "`true` if anything else makes the hostname require HAProxy",
        "Offers HTTP/2 to the clients of the hostnames, whichever protocol the tasks use. Requires "
        "HAProxy.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.sticky",
        "`cookie`",
        "Each request goes to the next task",
        "Sets a cookie that keeps a client on the same task while it runs. Requires HAProxy.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.compress",
        _BOOLEAN,
        "`false`",
        "Compresses text responses with gzip for clients that accept it. Requires HAProxy.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.hsts",
        "Duration of up to 2 years, such as `365d`",
        "The value of another service of the hostname, or no header",
        "Adds `Strict-Transport-Security` to all responses of the hostnames. `0` makes browsers "
        "forget an earlier value. Requires HAProxy.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.redirect",
        "`SOURCE` or `SOURCE=TARGET` hostnames, separated by commas",
        "None",
        "Redirects all requests for each source to the same path of the target, by default the "
        "service's first hostname. The certificate must cover the sources. Requires HAProxy.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.rate-limit",
        "Requests per second, minute or hour, such as `100/s`, `600/m` or `50/h`",
        "No limit",
        "Limits the requests that one client address sends to the service through one node. "
        "Further requests get status 429. Requires HAProxy.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.log",
        _BOOLEAN,
        "`false`",
        "Records the service's requests for `hivewire service logs --access`. Requires HAProxy.",
    ),
    LabelDefinition(
        f"{HTTPS_LABEL}.revision",
        "Whole number",
        "`0`",
        "Allows a change of the settings on which the services of a hostname must agree. Raise it "
        "in the same update. The hostname has the settings of the highest revision.",
    ),
    LabelDefinition(
        port_label(_ANY_PORT, ADDRESS),
        f"Up to {PORT_ADDRESSES_MAX} IP addresses or CIDRs, separated by commas",
        "All addresses",
        f"Serves the published port `{_ANY_PORT}` only at those addresses of each node that match. "
        "`--publish ADDRESS:PORT:TARGET` and `host_ip` in a stack file set this label.",
    ),
    LabelDefinition(
        port_label(_ANY_PORT, FROM),
        f"Up to {PORT_SOURCES_MAX} IP addresses or CIDRs, separated by commas",
        "All clients",
        f"Serves the published port `{_ANY_PORT}` only to these clients. A list without IPv6 "
        "ranges denies all IPv6 clients.",
    ),
    LabelDefinition(
        ALLOW_LABEL,
        "Up to 100 names of services or guests, separated by commas",
        "Everything on the service's networks may connect",
        "Admits only these callers, and the service's own replicas. In a stack, `api` means the "
        "stack's service `api` if there is one. Published ports and HTTPS hostnames stay open.",
    ),
    LabelDefinition(
        ANTI_SPOOFING_LABEL,
        _BOOLEAN,
        "`true`",
        "Drops packets that the tasks send on overlay networks from addresses other than their "
        "own. Set it to `false` for a task that routes for others.",
    ),
    LabelDefinition(
        BALANCE_LABEL,
        "`round-robin`, `client-ip`, `local`",
        "`round-robin`",
        "Selects the replica for a connection to the VIP, a published port or an HTTPS hostname: "
        "each in turn, always the same one for a client address, or one on the same node if any.",
    ),
    LabelDefinition(
        LINK_LOCAL_LABEL,
        _BOOLEAN,
        "`false`",
        "Allows the tasks to connect to 169.254.0.0/16. The range is blocked by default because "
        "cloud metadata services expose the host's credentials there.",
    ),
    LabelDefinition(
        NODE_BOUND_LABEL,
        _BOOLEAN,
        "Bound by writable local named volumes",
        "Keeps each replica on the node that holds its data. With `true`, writable bind mounts "
        "also bind a replica. With `false`, a replica may start on another node without its data.",
    ),
    LabelDefinition(
        AT_MOST_ONE_LABEL,
        _BOOLEAN,
        "`true` for node-bound services, otherwise `false`",
        "Prevents two tasks of the same replica from running at the same time.",
    ),
    LabelDefinition(
        REPLACEMENT_DELAY_LABEL,
        "Duration",
        "The cluster's setting (`hivewire swarm update --replacement-delay`)",
        "Sets how long the managers wait before they replace the tasks of a node that is down.",
    ),
    LabelDefinition(
        DRAIN_TIMEOUT_LABEL,
        "Duration",
        f"`{DRAIN_TIMEOUT_S:.0f}s`",
        "Limits how long a task may keep running on a drained node while it waits to be replaced.",
    ),
    LabelDefinition(
        STOP_DELAY_LABEL,
        "Duration",
        "`0s`",
        "Sets the time between a task's removal from load balancing and its stop signal. Use it "
        "with proxies that connect to task addresses directly.",
    ),
    LabelDefinition(
        VOLUMES_MISSING_LABEL,
        "`true`",
        "Not set",
        "Marks a manager that `hivewire swarm restore` restored without its volumes. Tasks that "
        "are bound to these volumes do not start. Restore the data, and then activate the node to "
        "remove the label.",
        applies_to="node",
    ),
    LabelDefinition(
        PUBLISH_LABEL,
        _BOOLEAN,
        "`false`",
        "Allows the guests of a worker to publish ports in ingress mode, that is, on every "
        "node, and keeps services from taking the ports of its standalone containers. This always "
        "applies to managers.",
        applies_to="node",
    ),
    LabelDefinition(
        UNCHECKED_LABEL,
        "Empty",
        "Not set",
        "Marks a node that `hivewire machine add` has paused until it passes the connectivity "
        "checks. Run the command again to repeat the checks and activate the node.",
        applies_to="node",
    ),
)
"""The definitions of all `hivewire.*` labels.

Any other service label with that prefix is rejected as a likely misspelling.
"""
SERVICE_LABELS = tuple(
    label.name
    for label in LABELS
    if label.applies_to == "service" and not label.name.startswith(HTTPS_LABEL)
)
"""The names of the service labels, except for the HTTPS settings."""


def reject_unknown_labels(labels: Iterable[str]) -> None:
    """Check the names of a service's `hivewire.*` labels against `LABELS`.

    Raises:
        InvalidArgumentError: If a name is unknown. The message suggests the closest known name.
    """
    known = [label.name for label in LABELS if label.applies_to == "service"]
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


def reject_service_labels(kind: str, labels: Mapping[str, str]) -> None:
    """Reject hivewire's service labels on another `kind` of object, where they have no effect.

    Raises:
        InvalidArgumentError: If `labels` contains one of `SERVICE_LABELS`.
    """
    for label in sorted(labels):
        if label in (*SERVICE_LABELS, f"{HTTPS_LABEL}.{FROM}") or split_port_label(label):
            raise InvalidArgumentError(
                f"invalid {kind} label {label!r}: expected it on a service "
                "(`service create --label`, or `deploy.labels` in a stack file)"
            )


def check_duration_labels(labels: Mapping[str, str]) -> None:
    """Validate the service labels whose value is a duration.

    Raises:
        InvalidArgumentError: If a value is malformed or longer than 24 hours.
    """
    for label in DURATION_LABELS:
        _duration_s(labels, label, 0.0)


def replacement_delay_s(labels: Mapping[str, str], default_s: float = 0.0) -> float:
    """Return how many seconds to wait before replacing a service's tasks on a DOWN node.

    Args:
        labels: The service's labels.
        default_s: The result if the replacement-delay label is not set.

    Raises:
        InvalidArgumentError: If the label is not a valid duration.
    """
    return _duration_s(labels, REPLACEMENT_DELAY_LABEL, default_s)


def drain_timeout_s(labels: Mapping[str, str]) -> float:
    """Return how many seconds a service's tasks may keep running on a drained node."""
    return _duration_s(labels, DRAIN_TIMEOUT_LABEL, DRAIN_TIMEOUT_S)


def stop_delay_s(labels: Mapping[str, str]) -> float:
    """Return the seconds between a task's removal from load balancing and its stop signal."""
    return _duration_s(labels, STOP_DELAY_LABEL, 0.0)


def _duration_s(labels: Mapping[str, str], label: str, default_s: float) -> float:
    text = labels.get(label)
    if text is None:
        return default_s
    with suppress(ValueError):
        if (duration_s := parse_duration_ns(text) / 1e9) <= DURATION_S_MAX:
            return duration_s
    raise InvalidArgumentError(
        f"invalid label {label} {text!r}: expected a duration such as 90s, at most 24h"
    )
