"""Requests of a daemon to its companion, and the answers: JSON, one packet each (pure).

Every request is answered by the companion's `DnsStatus`. A daemon and a companion of one version speak
the whole language. Of another version, which it is about to replace, a daemon asks STATUS, SOCKETS
and STOP only, and reads of the answer which sandboxes are served: that must stay as it is.

JSON, for it is in the standard library: the companion needs no other package.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from ipaddress import ip_address, ip_network
from typing import Any

from dataplane.dns.zone import Names, NetworkNames, View
from dataplane.sidecar import replies


class Command(StrEnum):
    """What is asked for."""

    STATUS = "status"
    SOCKETS = "sockets"
    """Copies of the UDP and the TCP socket of a sandbox, with the answer; none: not served."""
    STOP = "stop"
    """Take no more questions, answer those under way, then end."""
    NAMES = "names"
    """Answer from the names in the file that comes along; end what it has no view for."""
    SERVE = "serve"
    """Answer in a sandbox on the UDP and the TCP socket that come along."""


@dataclass(frozen=True, slots=True)
class DnsRequest:
    """One request."""

    command: Command
    sandbox: str = ""
    upstreams: tuple[tuple[str, int], ...] = ()
    """Address and port of the host's resolvers. Every request carries them, because the confined
    process cannot read resolv.conf."""
    names: bytes = b""
    """For NAMES, the result of `encode_names`."""


@dataclass(frozen=True, slots=True)
class DnsStatus:
    """How a companion is."""

    sandboxes: frozenset[str] = frozenset()
    """Served ones."""
    dns: Mapping[str, int] = field(default_factory=dict[str, int])
    """The fields of its `DnsStats`."""


def encode_request(request: DnsRequest) -> bytes:
    """Return a request as a packet."""
    optional = {"upstreams": request.upstreams} if request.upstreams else {}
    header = json.dumps({"do": request.command, "sandbox": request.sandbox, **optional}).encode()
    return header + b"\n" + request.names if request.names else header


def decode_request(packet: bytes) -> DnsRequest:
    """Return the request in a packet. Raises ValueError: it is none of this version."""
    header, _, names = packet.partition(b"\n")
    try:
        read = json.loads(header)
        upstreams = tuple((host, port) for host, port in read.get("upstreams", ()))
        return DnsRequest(Command(read["do"]), read["sandbox"], upstreams, names)
    except replies.DECODE_ERRORS as error:
        raise ValueError(f"no request: {error!r}") from error


def encode_status(status: DnsStatus) -> bytes:
    """Return a status as a packet."""
    return json.dumps({"sandboxes": sorted(status.sandboxes), "dns": dict(status.dns)}).encode()


def decode_status(packet: bytes) -> DnsStatus:
    """Return the status in a packet. Raises ValueError if it is invalid."""
    try:
        read = json.loads(packet)
        return DnsStatus(
            frozenset(map(replies.text, read["sandboxes"])), replies.counters(read["dns"])
        )
    except replies.DECODE_ERRORS as error:
        raise ValueError(f"no status: {error!r:.200}") from error


def encode_names(names: Names, known: Mapping[str, NetworkNames]) -> bytes:
    """Return names as a file's content; of networks that are the same in `known` only the id."""
    networks = {
        id_: None if known.get(id_) is network else _plain(network)
        for id_, network in names.networks.items()
    }
    views = {
        id_: [view.networks, view.has_upstream, view.upstreams, sorted(map(int, view.addresses))]
        for id_, view in names.views.items()
    }
    return json.dumps({"networks": networks, "views": views}).encode()


def decode_names(content: bytes, known: Mapping[str, NetworkNames]) -> Names:
    """Return the names that `encode_names` was given."""
    try:
        return _names(json.loads(content), known)
    except replies.DECODE_ERRORS as error:
        raise ValueError(f"invalid DNS records: {error!r}") from error


def _names(read: Any, known: Mapping[str, NetworkNames]) -> Names:  # noqa: ANN401  (parsed JSON)
    networks = {
        id_: known[id_] if network is None else _network(network)
        for id_, network in read["networks"].items()
    }
    views = {
        id_: View(
            tuple(seen),
            has_upstream,
            tuple((host, port) for host, port in upstreams),
            frozenset(map(ip_address, own)),
        )
        for id_, (seen, has_upstream, upstreams, own) in read["views"].items()
    }
    return Names(networks, views)


def _plain(names: NetworkNames) -> dict[str, object]:
    return {
        "network": names.network,
        "addresses": {name: [int(a) for a in found] for name, found in names.addresses.items()},
        "pointers": [(int(address), name) for address, name in names.pointers.items()],
        "vips": [int(address) for address in names.vips],
        "standalone": sorted(names.standalone),
        "starting": {name: [int(a) for a in found] for name, found in names.starting.items()},
        "subnet": None if names.subnet is None else str(names.subnet),
    }


def _network(plain: Any) -> NetworkNames:  # noqa: ANN401  (of json; written by `_plain`)
    return NetworkNames(
        network=plain["network"],
        addresses={name: tuple(map(ip_address, a)) for name, a in plain["addresses"].items()},
        pointers={ip_address(address): name for address, name in plain["pointers"]},
        vips=frozenset(map(ip_address, plain["vips"])),
        standalone=frozenset(plain["standalone"]),
        starting={name: tuple(map(ip_address, a)) for name, a in plain["starting"].items()},
        subnet=None if plain["subnet"] is None else ip_network(plain["subnet"]),
    )
