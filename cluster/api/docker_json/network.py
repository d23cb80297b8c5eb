"""Converts overlay networks to and from Docker's JSON."""

from collections.abc import Iterable
from dataclasses import replace

import msgspec

from cluster.api.backend.local_node import LocalTunnels
from cluster.api.docker_json.service_view import meta_view
from cluster.formats.engine_api.fields import Fields, Json
from cluster.formats.engine_api.request_keys import NETWORK_CREATE, canonical, unknown_key_warnings
from cluster.formats.engine_api.values import check_network_name, parse_bounded_int, timestamp
from cluster.model.assignment import NodeInfo
from cluster.model.errors import ForbiddenError, InvalidArgumentError, UnimplementedError
from cluster.model.ids import NetworkId, NodeId
from cluster.model.network import ENCRYPTED_OPTION, MTU_OPTION, Network, NetworkSpec, SubnetSpec
from cluster.model.node import Node, NodeState
from cluster.model.service import Endpoint, each_port
from cluster.model.task import Attachment, Task, TaskState, task_name
from cluster.state.snapshot import Snapshot

TASK_MTU_MIN = 576
"""The smallest MTU that is left for tasks: the datagram size that IPv4 requires (RFC 1122)."""
LINK_MTU_MAX = 65535
ENCRYPTED_VALUES = ("", "true", "1", "false", "0")
"""Valid values of the `encrypted` option. Docker's clients send "" for `--opt encrypted`."""
_VNI_OPTION = "com.docker.network.driver.overlay.vxlanid_list"
_COMPOSE_LABEL = "com.docker.compose.network"
_PREDEFINED = frozenset({"bridge", "host", "none", "default", "container"})
"""Network names that have a special meaning to Docker's clients."""


def read_network_spec(
    body: Json, *, must_encrypt: bool = False, is_over_ipv6: bool = False
) -> NetworkSpec:
    """Parse the body of `POST /networks/create`, without checking for overlapping subnets.

    Args:
        body: The request body.
        must_encrypt: Whether the cluster encrypts every network.
        is_over_ipv6: Whether the cluster's nodes have IPv6 addresses.

    Raises:
        InvalidArgumentError: If the name, scope or an option is invalid.
        ForbiddenError: If the name belongs to a predefined network such as `host`.
        UnimplementedError: If the request uses a Docker feature that is not supported.
    """
    check_network_driver(body, is_manager=True)
    value = canonical(body, NETWORK_CREATE)
    request = Fields(value)
    name = request.text("Name")
    check_network_name(name)
    if name in _PREDEFINED:
        raise ForbiddenError(f"operation is not permitted on predefined {name} network")
    _check_kind(request)
    subnets = _subnets(request.fields("IPAM"))
    ipv6 = [it for it in subnets if ":" in it.subnet]
    if len(ipv6) > 1:
        raise InvalidArgumentError(f"network {name} can have only one IPv6 subnet")
    spec = NetworkSpec(
        name=name,
        labels=request.text_map("Labels"),
        options=_options(request),
        attachable=request.flag("Attachable"),
        internal=request.flag("Internal"),
        ingress=request.flag("Ingress"),
        subnets=tuple(it for it in subnets if it not in ipv6),
        is_dual_stack=request.flag("EnableIPv6"),
        subnet6=next(iter(ipv6), None),
        docker=msgspec.json.encode(value).decode(),
    )
    if spec.ingress and (spec.attachable or spec.internal):
        kind = "attachable" if spec.attachable else "internal"
        raise InvalidArgumentError(f"the ingress network cannot be {kind}")
    spec = replace(spec, is_over_ipv6=is_over_ipv6)
    return _with_mtu(_encrypted(spec) if must_encrypt else spec)


def _encrypted(spec: NetworkSpec) -> NetworkSpec:
    if ENCRYPTED_OPTION in spec.options and not spec.is_encrypted:
        raise InvalidArgumentError(
            f"network {spec.name} cannot be unencrypted: this cluster encrypts every network. "
            f"Remove the option `{ENCRYPTED_OPTION}`"
        )
    return replace(spec, options={ENCRYPTED_OPTION: "true", **spec.options})


def _with_mtu(spec: NetworkSpec) -> NetworkSpec:
    text = spec.options.get(MTU_OPTION)
    if text is None:
        return spec
    link_mtu = parse_bounded_int(text, LINK_MTU_MAX)
    least = TASK_MTU_MIN + spec.overhead_bytes
    if link_mtu is None or link_mtu < least:
        raise InvalidArgumentError(
            f"invalid MTU {text!r}: expected {least} to {LINK_MTU_MAX} bytes"
        )
    return replace(spec, options={**spec.options, MTU_OPTION: str(link_mtu)})


def network_warning(body: Json) -> str:
    """Return a warning about unknown keys in a network's create request, or an empty string."""
    return "; ".join(unknown_key_warnings(body, NETWORK_CREATE))


def check_network_driver(body: Json, *, is_manager: bool) -> None:
    """Check that the body of `POST /networks/create` requests an overlay network.

    Docker's default driver is `bridge`. Here a manager defaults to `overlay`, except for `docker
    compose`, whose containers could not use a network that is not attachable.

    Raises:
        UnimplementedError: If it requests another kind of network.
    """
    request = Fields(canonical(body, NETWORK_CREATE))
    is_compose = _COMPOSE_LABEL in request.text_map("Labels")
    has_overlay_default = is_manager and (request.flag("Attachable") or not is_compose)
    driver = request.text("Driver") or ("overlay" if has_overlay_default else "bridge")
    if driver == "overlay":
        return
    remedy = "create an overlay network (--driver overlay --attachable)"
    if is_compose:
        remedy = (
            "deploy the Compose file with `hivewire stack deploy`, or give each network "
            "`driver: overlay` and `attachable: true`"
        )
    if not is_manager:
        remedy += ", on a manager. To start a cluster, run `docker swarm init`"
    raise UnimplementedError(f"node-local {driver} networks are not supported: {remedy}")


def _check_kind(request: Fields) -> None:
    if request.text("Scope") not in ("", "swarm"):
        raise InvalidArgumentError(
            f"invalid scope {request.text('Scope')!r}: expected 'swarm' for an overlay network"
        )
    if request.flag("ConfigOnly") or request.fields("ConfigFrom").text("Network"):
        raise UnimplementedError(
            "configuration-only networks (ConfigOnly, ConfigFrom) are not supported: set the "
            "subnet on the overlay network itself"
        )
    if not request.flag("EnableIPv4", default=True):
        raise InvalidArgumentError("IPv4 cannot be disabled in a Swarm scoped network")


def _options(request: Fields) -> dict[str, str]:
    options = request.text_map("Options")
    for option, value in options.items():
        if option == ENCRYPTED_OPTION:
            if value not in ENCRYPTED_VALUES:
                raise InvalidArgumentError(
                    f"invalid value {value!r} for option 'encrypted': expected true or false"
                )
            continue
        if option != MTU_OPTION:
            remedy = f"the options are {ENCRYPTED_OPTION} and {MTU_OPTION}"
            if option == _VNI_OPTION:
                remedy = "omit it, because the managers assign the VXLAN ID"
            raise UnimplementedError(f"network option {option!r} is not supported: {remedy}")
    return options


def _subnets(ipam: Fields) -> tuple[SubnetSpec, ...]:
    if ipam.text("Driver") not in ("", "default"):
        raise InvalidArgumentError(
            f"IPAM driver {ipam.text('Driver')!r} is not supported: use 'default'"
        )
    if ipam.text_map("Options"):
        raise UnimplementedError(f"{ipam.path('Options')} is not supported: omit --ipam-opt")
    subnets: list[SubnetSpec] = []
    for config in ipam.items("Config"):
        subnet = SubnetSpec(
            config.text("Subnet"),
            config.text("Gateway"),
            config.text("IPRange"),
            config.text_map("AuxiliaryAddresses"),
        )
        if subnet.subnet:
            subnets.append(subnet)
        elif subnet != SubnetSpec(""):
            raise InvalidArgumentError(
                "invalid IPAM config: a gateway, IP range or auxiliary address requires a subnet"
            )
    return tuple(subnets)


def network_view(
    network: Network,
    snapshot: Snapshot,
    *,
    detail: bool = False,
    verbose: bool = False,
    tunnels: LocalTunnels | None = None,
) -> Json:
    """Return a network as the response to `GET /networks/{id}`.

    Args:
        network: The network to render.
        snapshot: The cluster state.
        detail: Include `Peers`. For `Containers`, see `local_network`.
        verbose: Include the attached services.
        tunnels: This node's WireGuard tunnels, to show with the peers of an encrypted network.
    """
    spec = network.spec
    options: Json = {_VNI_OPTION: str(network.vni)} if network.vni else {}
    view: Json = {
        "Name": spec.name,
        "Id": network.id,
        "Created": timestamp(network.meta.created_at),
        "Scope": "swarm",
        "Driver": spec.driver,
        "EnableIPv4": True,
        "EnableIPv6": spec.is_dual_stack,
        "IPAM": {"Driver": "default", "Options": None, "Config": _ipam(network)},
        "Internal": spec.internal,
        "Attachable": spec.attachable,
        "Ingress": spec.ingress,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": False,
        "Containers": {},
        "Options": {**spec.options, **options},
        "TaskMTU": spec.mtu,
        "Labels": spec.labels,
    }
    if detail:
        ids = {task.node for task, _ in _endpoints(network.id, snapshot)}
        peers = (
            node
            for _, node in sorted(snapshot.nodes.items())
            if (node.state is not NodeState.DOWN if spec.ingress else node.id in ids)
        )
        view["Peers"] = peers_view(peers, tunnels)
    if verbose:
        view["Services"] = _services(network.id, snapshot)
    return view


def _ipam(network: Network) -> list[Json]:
    gateway6 = network.address6(network.gateway)
    ipv6 = () if gateway6 is None else (SubnetSpec(network.subnet6, str(gateway6.ip)),)
    return [
        {
            "Subnet": subnet.subnet,
            **({"IPRange": subnet.ip_range} if subnet.ip_range else {}),
            "Gateway": subnet.gateway,
            **({"AuxiliaryAddresses": subnet.aux_addresses} if subnet.aux_addresses else {}),
        }
        for subnet in (*network.subnets, *ipv6)
    ]


def _endpoints(network_id: NetworkId, snapshot: Snapshot) -> list[tuple[Task, Attachment]]:
    return [
        (task, attachment)
        for task in snapshot.tasks.values()
        if task.status.state is TaskState.RUNNING
        for attachment in task.attachments
        if attachment.network == network_id
    ]


def peers_view(nodes: Iterable[Node | NodeInfo], tunnels: LocalTunnels | None) -> list[Json]:
    """Return a network's `Peers`, with the status of this node's `tunnels` to them, if given."""
    return [
        {
            "Name": node.id[:12],
            "IP": node.data_address or node.address,
            **({} if tunnels is None else _tunnel(node.id, tunnels)),
        }
        for node in nodes
    ]


def _tunnel(node: NodeId, tunnels: LocalTunnels) -> Json:
    """Return the status fields of the tunnel to a peer; empty if there is no tunnel."""
    if node not in tunnels.by_node:
        return {}
    handshake_at = tunnels.by_node[node].handshake_at
    return {
        "Tunnel": tunnels.state(node),
        "LastHandshake": None if handshake_at is None else timestamp(handshake_at),
    }


def _services(network_id: NetworkId, snapshot: Snapshot) -> Json:
    services: Json = {}
    for service in sorted(snapshot.services.values(), key=lambda s: s.spec.name):
        if all(a.target != network_id for a in service.spec.task.networks):
            continue
        endpoint = service.endpoint or Endpoint()
        vips = [v.address for v in endpoint.virtual_addresses if v.network == network_id]
        services[service.spec.name] = {
            "VIP": vips[0] if vips else "",
            "Ports": [
                f"Target: {p.target_port}, Publish: {p.published_port}"
                for p in each_port(endpoint.ports)
            ],
            "LocalLBIndex": 0,
            "Tasks": [
                _service_task(task, attachment, snapshot)
                for task, attachment in _endpoints(network_id, snapshot)
                if task.service == service.id
            ],
        }
    return services


def _service_task(task: Task, attachment: Attachment, snapshot: Snapshot) -> Json:
    node = snapshot.nodes.get(task.node) if task.node else None
    return {
        "Name": task_name(task),
        "EndpointID": task.id,
        "EndpointIP": attachment.address,
        "Info": {"Host IP": node.address if node else ""},
    }


def attached_network_view(network: Network) -> Json:
    """Return a network as it appears in a task's `NetworksAttachments`."""
    options: Json = {_VNI_OPTION: str(network.vni)} if network.vni else {}
    spec: Json = {
        "Name": network.spec.name,
        "Labels": network.spec.labels,
        "DriverConfiguration": {"Name": network.spec.driver},
    }
    for key, value in (("Internal", network.spec.internal), ("Ingress", network.spec.ingress),
                       ("Attachable", network.spec.attachable)):  # fmt: skip
        if value:
            spec[key] = True
    return {
        "ID": network.id,
        **meta_view(network.meta),
        "Spec": {**spec, "IPAMOptions": {"Driver": {"Name": "default"}}, "Scope": "swarm"},
        "DriverState": {"Name": network.spec.driver, "Options": options},
        "IPAMOptions": {"Driver": {"Name": "default"}, "Configs": _ipam(network)},
    }
