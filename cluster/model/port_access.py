"""Parses the restrictions of published ports from a service's `hivewire.port.*` labels (pure).

The result is stored in each `PortSpec`, so that a port and its restriction are never apart.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from cluster.model.errors import InvalidArgumentError
from cluster.model.label_syntax import read_restriction
from cluster.model.labels import HTTPS_LABEL, PORT_ADDRESSES_MAX, PORT_SOURCES_MAX
from cluster.model.port_labels import ADDRESS, FROM, port_label, split_port_label
from cluster.model.service import PortSpec, ServiceSpec
from dataplane.access import Access, shortened


def with_access(ports: tuple[PortSpec, ...], labels: Mapping[str, str]) -> tuple[PortSpec, ...]:
    """Return the ports with the restrictions that the labels set.

    A label applies to its port number in all protocols.

    Raises:
        InvalidArgumentError: If a label is malformed, is for a port that is not published, or would
            admit no client.
    """
    published = {port.published_port for port in ports} - {0}
    restricted: dict[int, Access] = {}
    for label in sorted(labels):
        if (parts := split_port_label(label)) is None:
            continue
        number = parts[0]
        if number not in published:
            known = ", ".join(map(str, sorted(published))) or "none"
            raise InvalidArgumentError(
                f"invalid label {label}: the service does not publish port {number}. Expected a "
                f"published port that is not random ({known}); rename the label or remove it"
            )
        restricted[number] = _access(number, labels)
    return tuple(
        replace(port, access=restricted[port.published_port])
        if port.published_port in restricted
        else port
        for port in ports
    )


def _access(port: int, labels: Mapping[str, str]) -> Access:
    def read(option: str, count_max: int) -> tuple[str, ...]:
        label = port_label(port, option)
        return read_restriction(label, labels[label], count_max) if label in labels else ()

    access = Access(read(ADDRESS, PORT_ADDRESSES_MAX), read(FROM, PORT_SOURCES_MAX))
    if not any(map(access.admits_family, (4, 6))):
        raise InvalidArgumentError(
            f"no client could reach port {port}: the labels {port_label(port, ADDRESS)} and "
            f"{port_label(port, FROM)} have no address family in common"
        )
    return access


def with_access_of(ports: Iterable[PortSpec], spec: ServiceSpec) -> tuple[PortSpec, ...]:
    """Return allocated ports with the restrictions that `spec` sets for them.

    A port that the spec no longer publishes keeps its last restriction.
    """
    current = {(it.protocol, it.published_port): it.access for it in spec.ports}
    return tuple(
        replace(port, access=current.get((port.protocol, port.published_port), port.access))
        for port in ports
    )


def loosened(old: ServiceSpec, new: ServiceSpec) -> list[str]:
    """Name the ports and hostnames that admit more clients if `new` replaces `old`.

    A port is compared with the old one that has its number. If there is none, it is compared with
    the restricted ports that led to the same target port.
    """
    found: list[str] = []
    for port in new.ports:
        same = [it for it in old.ports if it.protocol == port.protocol]
        before = [it for it in same if it.published_port == port.published_port] or [
            it for it in same if it.target_port == port.target_port
        ]
        if before and not any(it.access.covers(port.access) for it in before):
            found.append(f"port {port.published_port or port.target_port}/{port.protocol}")
    if old.https and new.https:
        was, will_be = Access(sources=old.https.sources), Access(sources=new.https.sources)
        if not was.covers(will_be):
            found.append(f"{new.https.names[0]} ({HTTPS_LABEL}.{FROM})")
    return found


def describe_access(access: Access) -> str:
    """Return a phrase such as `at 10.0.0.5 from 192.0.2.0/24`, or "" for an open port."""
    parts = (("at", access.addresses), ("from", access.sources))
    return " ".join(f"{word} {','.join(shortened(cidrs))}" for word, cidrs in parts if cidrs)
