"""Parses and renders the JSON of attachments, an extension in the style of Docker's API (pure)."""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Network

from cluster.api.docker_json.fields import Fields, Json
from cluster.api.docker_json.formats import check_dns_name
from cluster.api.docker_json.service_spec import read_ports
from cluster.api.docker_json.service_view import access_view
from cluster.control.guests import AttachGuest, check_request
from cluster.model.errors import InvalidArgumentError
from cluster.model.guest import GuestKind, GuestSpec
from cluster.model.ids import NetworkId, TaskId
from cluster.model.network import Network
from cluster.model.service import EndpointMode
from cluster.model.task import Task, guest_state
from dataplane.addressing import endpoint_mac
from dataplane.guests import host_interface

_KEYS = frozenset({
    "Name", "Network", "Kind", "Aliases", "Labels", "Path", "Interface", "Ports", "AutoRemove",
})  # fmt: skip


def read_attachment(body: Json, task_id: TaskId) -> AttachGuest:
    """Parse the body of `POST /hivewire/attachments`. `task_id` is the ID for a new attachment.

    Raises:
        InvalidArgumentError: If a field is unknown, missing or invalid.
    """
    fields = Fields(body)
    if unknown := sorted(body.keys() - _KEYS):
        raise InvalidArgumentError(
            f"unknown field {unknown[0]!r}: expected one of {', '.join(sorted(_KEYS))}"
        )
    kind = fields.text("Kind")
    if kind not in set(GuestKind):
        raise InvalidArgumentError(f"invalid Kind {kind!r}: expected {' or '.join(GuestKind)}")
    request = AttachGuest(
        id=task_id,
        name=fields.text("Name"),
        network=fields.text("Network"),
        guest=GuestSpec(
            kind=GuestKind(kind),
            path=fields.text("Path"),
            interface=fields.text("Interface"),
            ports=read_ports(fields, EndpointMode.VIP),
        ),
        aliases=tuple(dict.fromkeys(fields.texts("Aliases"))),
        labels=fields.text_map("Labels"),
        is_removed_at_end=fields.flag("AutoRemove"),
    )
    check_dns_name("--name", request.name)
    for alias in request.aliases:
        check_dns_name("--alias", alias)
    check_request(request)
    return request


def attachment_view(
    task: Task, guest: GuestSpec, networks: Mapping[NetworkId, Network], hostname: str
) -> Json:
    """Render an attachment.

    Args:
        task: The attachment.
        guest: Its `Task.guest`.
        networks: The known networks, by ID.
        hostname: The hostname of its node.
    """
    (target,) = task.spec.networks
    network = networks.get(target.target)
    name = "" if network is None else network.spec.name
    is_internal = network is not None and network.spec.internal
    return {
        "ID": task.id,
        "Name": task.service_name,
        "Kind": guest.kind,
        "Network": name,
        "NetworkID": target.target,
        "Node": hostname,
        "NodeID": task.node,
        "State": guest_state(task),
        "Error": task.status.error,
        **_addresses(task, network),
        "Path": guest.path,
        "Interface": host_interface(name) if guest.kind is GuestKind.HOST else guest.interface,
        "DefaultRoute": guest.has_default_route and not is_internal,
        "Aliases": list(target.aliases),
        "Labels": task.spec.labels,
        "Ports": [
            {
                "Protocol": port.protocol,
                "TargetPort": port.target_port,
                "PublishedPort": port.published_port,
                "PublishMode": port.mode,
                **access_view(port),
            }
            for port in guest.ports
        ],
        "AutoRemove": task.is_removed_at_end,
    }


def _addresses(task: Task, network: Network | None) -> Json:
    if network is None or not task.attachments:
        return {"Address": "", "Gateway": "", "Subnets": [], "MacAddress": ""}
    address = IPv4Address(task.attachments[0].address)
    own = network.subnet_of(str(address))
    return {
        "Address": f"{address}/{IPv4Network(own.subnet).prefixlen}",
        "Gateway": own.gateway,
        "Subnets": [it.subnet for it in network.subnets],
        "MacAddress": endpoint_mac(address),
    }
