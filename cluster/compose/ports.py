"""Translates a service's `ports` into published ports (pure)."""

from __future__ import annotations

from cluster.compose.fields import Json, non_empty
from cluster.compose.tree import YamlNode

PORT_MAX = 65535
_EVERY_ADDRESS = ("", "0.0.0.0", "::")  # noqa: S104  (nothing is bound here)


def read_ports(node: YamlNode) -> list[Json]:
    """Return the `EndpointSpec.Ports` list for a Compose `ports` key, sorted by published port."""
    ports = [port for item in node.items() for port in _ports(item)]
    return sorted(ports, key=lambda port: str(port.get("PublishedPort", 0)).zfill(5))


def _ports(node: YamlNode) -> list[Json]:
    if isinstance(node.value, dict):
        return _long(node)
    numbers, _, protocol = node.text().partition("/")
    before, _, target = numbers.rpartition(":")
    address, _, published = before.rpartition(":")
    _check_address(node, address)
    return _pairs(node, published, target, protocol or "tcp", "ingress")


def _long(node: YamlNode) -> list[Json]:
    _check_address(node, node.at("host_ip").text())
    mode, protocol = node.at("mode").text(), node.at("protocol").text()
    if not node.has("target"):
        raise node.error("missing key target: expected the port inside the container")
    ports = _pairs(node, node.at("published").text(), node.at("target").text(), protocol, mode)
    return (
        [{**port, "Name": node.at("name").text()} for port in ports] if node.has("name") else ports
    )


def _pairs(node: YamlNode, published: str, target: str, protocol: str, mode: str) -> list[Json]:
    targets = _range(node, target)
    if not published:
        return [_port(t, 0, protocol, mode) for t in targets]
    publisheds = _range(node, published)
    if len(targets) == 1:
        targets *= len(publisheds)
    if len(targets) != len(publisheds):
        raise node.error("the published and target port ranges differ in length")
    return [_port(t, p, protocol, mode) for t, p in zip(targets, publisheds, strict=True)]


def _port(target: int, published: int, protocol: str, mode: str) -> Json:
    return {
        "TargetPort": target,
        **non_empty(Protocol=protocol.lower(), PublishMode=mode, PublishedPort=published),
    }


def _check_address(node: YamlNode, address: str) -> None:
    if address.strip("[]") not in _EVERY_ADDRESS:
        raise node.error(
            f"publishing only on {address} is not supported: services are published on all "
            "addresses of all nodes. Remove the address, or remove the port and use a proxy "
            "on the same network"
        )


def _range(node: YamlNode, text: str) -> list[int]:
    first, dash, last = text.partition("-")
    ends = [first, last] if dash else [first, first]
    if not all(end.isascii() and end.isdecimal() and 0 < int(end[:6]) <= PORT_MAX for end in ends):
        raise node.error(
            f"invalid port {text!r}: expected 1 to {PORT_MAX}, as in 8080:80 or 53:53/udp"
        )
    start, end = map(int, ends)
    if end < start:
        raise node.error(f"invalid port range {text}: the first port is higher than the last")
    return list(range(start, end + 1))
