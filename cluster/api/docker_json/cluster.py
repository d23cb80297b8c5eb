"""The swarm's settings, init and join requests, and what `info` says of them (pure)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Network

import msgspec

from cluster.api.backend.membership import InitRequest, JoinRequest
from cluster.api.backend.node_context import LocalState, Membership
from cluster.api.docker_json.canonical import canonical
from cluster.api.docker_json.fields import INT64_MAX, Fields, Json, as_object
from cluster.api.docker_json.formats import nanoseconds
from cluster.api.docker_json.request_keys import SWARM_INIT, SWARM_JOIN, SWARM_SPEC
from cluster.api.docker_json.service_view import meta_view
from cluster.control.certificates.tls_nodes import validate_tls_constraints
from cluster.model.cluster import (
    DEFAULT_ADDRESS_POOL,
    DEFAULT_SUBNET_SIZE,
    ENCRYPTED_PATH_PORT,
    Acme,
    Cluster,
    ClusterSpec,
    JoinTokens,
)
from cluster.model.errors import InvalidArgumentError, UnimplementedError
from cluster.model.labels import REPLACEMENT_DELAY_S_MAX
from cluster.model.node import Availability
from dataplane.addressing import GATEWAY_POOL_PREFIX_LENGTH

_INVALID = "rpc error: code = InvalidArgument desc = "
SUBNET_SIZE_MAX = 29
"""Smaller networks have no room for gateway, VIP and tasks (Swarm's limit)."""
DATA_PATH_PORT_MIN = 1024
DATA_PATH_PORT_MAX = 49151
DATA_PATH_PORT = 4789
"""Default; IANA's port for VXLAN."""
CERTIFICATE_VALIDITY_S_MIN = 3600.0
"""Swarm's limit."""
HEARTBEAT_PERIOD_S_MIN = 1.0
_HTTPS_URL = re.compile(r"https://[!-~]{1,2000}")
_MAIL = re.compile(r"[!-~]{1,64}@[!-~]{1,255}")

_RAFT_DEFAULTS: Json = {
    "SnapshotInterval": 10000,
    "KeepOldSnapshots": 0,
    "LogEntriesForSlowFollowers": 500,
    "ElectionTick": 10,
    "HeartbeatTick": 1,
}
"""What Swarm shows; hivewire's Raft has its own constants."""


def read_init(body: Json) -> InitRequest:
    """Return an init request, checked.

    Raises:
        Invalid, Unimplemented: with the words that the user reads.
    """
    request = Fields(canonical(body, SWARM_INIT))
    size = request.integer("SubnetSize", maximum=INT64_MAX) or DEFAULT_SUBNET_SIZE
    data_path_port = _data_path_port(request, "DataPathPort") or DATA_PATH_PORT
    encrypted_path_port = _data_path_port(request, "EncryptedPathPort") or ENCRYPTED_PATH_PORT
    if data_path_port == encrypted_path_port:
        raise InvalidArgumentError(
            f"clear and encrypted networks cannot share port {data_path_port}"
        )
    spec = read_cluster_spec(request.fields("Spec").raw(), ClusterSpec())
    if read_ca_rotation(request.fields("Spec").raw()) is not None:
        raise UnimplementedError(
            "a new cluster makes its root certificate itself: then replace it by `docker swarm ca "
            "--rotate`"
        )
    return InitRequest(
        listen_address=request.text("ListenAddr") or "0.0.0.0:2377",
        advertise_address=request.text("AdvertiseAddr"),
        data_path_address=request.text("DataPathAddr"),
        data_path_port=data_path_port,
        encrypted_path_port=encrypted_path_port,
        encrypts_networks=request.flag("EncryptNetworks"),
        address_pool=_address_pool(request.texts("DefaultAddrPool"), size),
        subnet_size=size,
        gateway_pool=_gateway_pool(request.text("GatewayAddrPool")),
        spec=replace(spec, autolock=spec.autolock or request.flag("AutoLockManagers")),
        availability=read_availability(request),
        is_forced=request.flag("ForceNewCluster"),
    )


def read_join(body: Json) -> JoinRequest:
    """Return a join request, checked.

    Raises:
        Invalid: with the words that the user reads.
    """
    request = Fields(canonical(body, SWARM_JOIN))
    remotes = tuple(a for a in request.texts("RemoteAddrs") if a)
    if not remotes:
        raise InvalidArgumentError("at least 1 RemoteAddr is required to join")
    token = request.text("JoinToken")
    if not token:
        raise InvalidArgumentError(
            f"{_INVALID}A valid join token is necessary to join this cluster"
        )
    return JoinRequest(
        remote_addresses=remotes,
        token=token,
        listen_address=request.text("ListenAddr") or "0.0.0.0:2377",
        advertise_address=request.text("AdvertiseAddr"),
        data_path_address=request.text("DataPathAddr"),
        availability=read_availability(request),
    )


def read_cluster_spec(body: Json, old: ClusterSpec) -> ClusterSpec:
    """Return `old` with what an init or update request sets; zeros and absent keys keep it.

    Raises:
        Invalid, Unimplemented: with the words that the user reads.
    """
    value = canonical(body, SWARM_SPEC)
    spec = Fields(value)
    if spec.text("Name") not in ("", "default"):
        raise InvalidArgumentError(f'{_INVALID}swarm must be named "default"')
    encryption = spec.fields("EncryptionConfig")
    ca = spec.fields("CAConfig")
    if ca.raw().get("ExternalCAs"):
        raise UnimplementedError(
            "CAConfig.ExternalCAs is not offered: bring a root certificate and its key"
        )
    heartbeat_s = spec.fields("Dispatcher").seconds("HeartbeatPeriod", 0.0)
    if 0 < heartbeat_s < HEARTBEAT_PERIOD_S_MIN:
        raise InvalidArgumentError(f"{_INVALID}heartbeat time period must be at least 1s")
    validity_s = ca.seconds("NodeCertExpiry", 0.0)
    if 0 < validity_s < CERTIFICATE_VALIDITY_S_MIN:
        raise InvalidArgumentError(f"{_INVALID}minimum certificate expiry time is 1h0m0s")
    history = spec.fields("Orchestration").integer(
        "TaskHistoryRetentionLimit", old.task_history_limit, minimum=-1
    )
    constraints = (
        spec.texts("TLSConstraints") if spec.has("TLSConstraints") else old.tls_constraints
    )
    validate_tls_constraints(constraints)
    delay_s = spec.fields("Orchestration").seconds("ReplacementDelay", old.replacement_delay_s)
    if delay_s > REPLACEMENT_DELAY_S_MAX:
        raise InvalidArgumentError(
            f"invalid replacement delay '{delay_s:g}s': expected at most 24h"
        )
    return replace(
        old,
        tls_constraints=constraints,
        labels=spec.text_map("Labels") if spec.has("Labels") else old.labels,
        task_history_limit=history,
        replacement_delay_s=delay_s,
        heartbeat_period_s=heartbeat_s or old.heartbeat_period_s,
        node_certificate_validity_s=validity_s or old.node_certificate_validity_s,
        renewal_grace_s=ca.seconds("RenewalGrace", old.renewal_grace_s),
        acme=_acme(spec.fields("ACME")) if spec.has("ACME") else old.acme,
        autolock=encryption.flag("AutoLockManagers") if encryption.raw() else old.autolock,
        docker=msgspec.json.encode({**value, "CAConfig": {}}).decode(),
    )


@dataclass(frozen=True, slots=True)
class CaRotationRequest:
    """The cluster's root certificate is to be replaced."""

    certificate: bytes
    """PEM; empty: make one."""
    key: bytes = field(repr=False)


def read_ca_rotation(body: Json) -> CaRotationRequest | None:
    """Return what an update request wants of the root certificate; None: nothing.

    Raises:
        Invalid: a certificate without its key, or the other way round.
    """
    ca = Fields(canonical(body, SWARM_SPEC)).fields("CAConfig")
    certificate, key = ca.text("SigningCACert"), ca.text("SigningCAKey")
    if bool(certificate) != bool(key):
        raise InvalidArgumentError(
            f"{_INVALID}a root certificate and its key are needed, both or none"
        )
    if not certificate and not ca.integer("ForceRotate", 0):
        return None
    return CaRotationRequest(certificate.encode(), key.encode())


def _acme(settings: Fields) -> Acme:
    """Return who issues certificates for names on the web."""
    directory, mail = settings.text("Directory"), settings.text("Mail")
    if directory and not _HTTPS_URL.fullmatch(directory):
        raise InvalidArgumentError(
            f"ACME.Directory is a URL that begins with https://, not {directory!r}"
        )
    if mail and not _MAIL.fullmatch(mail):
        raise InvalidArgumentError(f"ACME.Mail is an address for mail, not {mail!r}")
    certificate = settings.text("CACertificate")
    if certificate and "BEGIN CERTIFICATE" not in certificate:
        raise InvalidArgumentError("ACME.CACertificate has no certificate (PEM)")
    return Acme(directory, mail, settings.flag("TermsAgreed"), certificate)


def read_availability(request: Fields) -> Availability:
    """Return the availability that a request asks for; active when it says nothing."""
    text = request.text("Availability")
    try:
        return Availability(text.lower() or "active")
    except ValueError:
        raise InvalidArgumentError(f"invalid Availability: {text!r}") from None


def _data_path_port(request: Fields, name: str) -> int:
    """Return a port as asked for; 0: none is."""
    port = request.integer(name)
    if port and not DATA_PATH_PORT_MIN <= port <= DATA_PATH_PORT_MAX:
        raise InvalidArgumentError(
            f"Datapath port number is not valid (must be {DATA_PATH_PORT_MIN}.."
            f"{DATA_PATH_PORT_MAX}), not {port}"
        )
    return port


def _address_pool(texts: tuple[str, ...], size: int) -> tuple[str, ...]:
    if size > SUBNET_SIZE_MAX:
        raise InvalidArgumentError(f"invalid subnet size {size}: at most {SUBNET_SIZE_MAX}")
    pools: list[IPv4Network] = []
    for text in texts:
        try:
            pool = IPv4Network(text)
        except ValueError as error:
            raise InvalidArgumentError(f"invalid address pool {text!r}: {error}") from None
        if pool.prefixlen > size:
            raise InvalidArgumentError(
                f"invalid address pool {text}: smaller than one /{size} subnet"
            )
        for other in pools:
            if pool.overlaps(other):
                raise InvalidArgumentError(f"address pool {text} overlaps {other}")
        pools.append(pool)
    return tuple(str(pool) for pool in pools) or DEFAULT_ADDRESS_POOL


def _gateway_pool(text: str) -> str:
    if not text:
        return ""
    try:
        pool = IPv4Network(text)
    except ValueError as error:
        raise InvalidArgumentError(f"invalid gateway address pool {text!r}: {error}") from None
    if pool.prefixlen != GATEWAY_POOL_PREFIX_LENGTH:
        size = f"/{GATEWAY_POOL_PREFIX_LENGTH}"
        raise InvalidArgumentError(f"invalid gateway address pool {text}: a {size} is needed")
    return str(pool)


def cluster_spec_view(spec: ClusterSpec) -> Json:
    """Return the settings as `GET /swarm` shows them."""
    sent = as_object(msgspec.json.decode(spec.docker)) or {}
    known: Json = {
        "Name": "default",
        "Labels": spec.labels,
        "Orchestration": {
            "TaskHistoryRetentionLimit": spec.task_history_limit,
            "ReplacementDelay": nanoseconds(spec.replacement_delay_s),
        },
        "Raft": {**_RAFT_DEFAULTS, **_non_zero(as_object(sent.get("Raft")) or {})},
        "Dispatcher": {"HeartbeatPeriod": nanoseconds(spec.heartbeat_period_s)},
        "CAConfig": {
            "NodeCertExpiry": nanoseconds(spec.node_certificate_validity_s),
            "RenewalGrace": nanoseconds(spec.renewal_grace_s),
        },
        "ACME": {
            "Directory": spec.acme.directory,
            "Mail": spec.acme.mail,
            "TermsAgreed": spec.acme.is_agreed,
            "CACertificate": spec.acme.ca_certificate,
        },
        "TLSConstraints": list(spec.tls_constraints),
        "TaskDefaults": as_object(sent.get("TaskDefaults")) or {},
        "EncryptionConfig": {"AutoLockManagers": spec.autolock},
    }
    return {**sent, **known}


def _non_zero(values: Json) -> Json:
    return {key: value for key, value in values.items() if value}


def cluster_view(cluster: Cluster, tls_info: Mapping[str, str]) -> Json:
    """Return the cluster as `info` shows it: without join tokens."""
    pools = None if cluster.address_pool == DEFAULT_ADDRESS_POOL else list(cluster.address_pool)
    return {
        "ID": cluster.id,
        **meta_view(cluster.meta),
        "Spec": cluster_spec_view(cluster.spec),
        "TLSInfo": dict(tls_info),
        "RootRotationInProgress": cluster.next_ca is not None,
        "DefaultAddrPool": pools,
        "SubnetSize": cluster.subnet_size,
        "DataPathPort": cluster.data_path_port,
        "EncryptedPathPort": cluster.encrypted_path_port,
        "EncryptNetworks": cluster.encrypts_networks,
        "GatewayAddrPool": cluster.gateway_pool,
    }


def tokens_view(tokens: JoinTokens) -> Json:
    """Return the join tokens as `GET /swarm` shows them."""
    return {"Worker": tokens.worker, "Manager": tokens.manager}


def membership_view(membership: Membership) -> Json:
    """Return the part of `info` that needs no quorum."""
    managers: list[Json] = [
        {"NodeID": peer.node, "Addr": peer.address} for peer in membership.managers
    ]
    return {
        "NodeID": membership.node or "",
        "NodeAddr": membership.address,
        "LocalNodeState": membership.state.value,
        "ControlAvailable": membership.is_manager and membership.state is LocalState.ACTIVE,
        "Error": membership.error,
        "RemoteManagers": managers or None,
    }
