"""Lists the addresses at which clients reach the services of a stack."""

from collections.abc import Iterator, Mapping

from cluster.client.connection.api import Client
from cluster.client.terminal.hostnames import format_hostnames
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.port_lists import numbers_text, printed_ranges
from cluster.model.syntax.host_port import host_port

_RANGE_PORTS_MIN = 5
"""Fewer consecutive ports are separate addresses, which a user may want to open."""


def address_lines(
    daemon: Client, services: Mapping[str, JsonObject], host_addresses: Mapping[str, str]
) -> list[str]:
    """Return a line for each HTTPS URL and published port of the services, given by name.

    `host_addresses` replaces the addresses of nodes (`DeployOptions.host_addresses`).
    """
    has_ports = any(map(_ports, services.values()))
    nodes = daemon.get("/nodes").items() if has_ports else []
    ready = [it for it in nodes if it.text("Status.State") == "ready"]
    ready.sort(key=lambda it: (it.text("Spec.Role"), it.text("CreatedAt")))  # managers first
    advertised = {it.text("ID"): it.text("Status.Addr") for it in ready}
    hosts = {node: host_addresses.get(it, it) for node, it in advertised.items()}
    return [
        f"  {name:22} {address}"
        for name, service in sorted(services.items())
        for address in (*format_hostnames(service, full=True), *_published(daemon, service, hosts))
    ]


def _ports(service: JsonObject) -> list[JsonObject]:
    return service.items("Endpoint.Ports")


def _published(daemon: Client, service: JsonObject, hosts: Mapping[str, str]) -> Iterator[str]:
    """Yield the ports of the routing mesh on one node, and those in host mode on their nodes."""
    meshed = [it for it in _ports(service) if it.text("PublishMode") != "host"]
    for port in printed_ranges(meshed, _RANGE_PORTS_MIN):
        yield from _addresses(port, next(iter(hosts.values()), "*"), " (or any other node)")
    if len(meshed) == len(_ports(service)):
        return
    query = {"filters": {"service": [service.text("ID")], "desired-state": ["running"]}}
    declared = {_key(it): it for it in _ports(service)}
    for task in daemon.get("/tasks", query).items():
        merged = [
            JsonObject(declared.get(_key(port), port).fields() | port.fields())
            for port in task.items("Status.PortStatus.Ports")
            if port.text("PublishMode") == "host" and task.text("NodeID") in hosts
        ]
        for port in printed_ranges(merged, _RANGE_PORTS_MIN):
            yield from _addresses(port, hosts[task.text("NodeID")], "")


def _key(port: JsonObject) -> tuple[str, int]:
    return port.text("Protocol"), port.number("PublishedPort")


def _addresses(port: JsonObject, node_address: str, note: str) -> Iterator[str]:
    """Yield a port on each of its own addresses, or else on a node's address, with `note`."""
    protocol = "" if port.text("Protocol") == "tcp" else f"/{port.text('Protocol')}"
    restriction = " (restricted)" if port.texts("Sources") else ""
    own = port.texts("Addresses")
    for host in own or [node_address]:
        address = host_port(host, numbers_text(port, "PublishedPort"))
        yield f"{address}{protocol}{'' if own else note}{restriction}"
