"""Rejects the options of `swarm init --force-new-cluster` that would have no effect (pure).

A recovered cluster keeps its settings. Only the node's addresses and autolock can be given. Other
options are accepted if they repeat the current value, so that the original command can be reused.
"""

from __future__ import annotations

from cluster.api.docker_json.canonical import canonical
from cluster.api.docker_json.cluster import read_cluster_spec, read_init
from cluster.api.docker_json.fields import Fields, Json
from cluster.api.docker_json.request_keys import SWARM_INIT
from cluster.model.cluster import DEFAULT_SUBNET_SIZE, Cluster
from cluster.model.errors import InvalidArgumentError
from cluster.model.node import Availability

_FIXED_SETTINGS = (
    ("--encrypt", "EncryptNetworks", "encrypts_networks"),
    ("--data-path-port", "DataPathPort", "data_path_port"),
    ("--encrypted-path-port", "EncryptedPathPort", "encrypted_path_port"),
    ("--default-addr-pool", "DefaultAddrPool", "address_pool"),
    ("--default-addr-pool-mask-length", "SubnetSize", "subnet_size"),
    ("--gateway-addr-pool", "GatewayAddrPool", "gateway_pool"),
)
"""The option, the request key, and the field of both `InitRequest` and `Cluster`."""
_SPEC_SETTINGS = {
    "labels": "Spec.Labels",
    "task_history_limit": "--task-history-limit",
    "heartbeat_period_s": "--dispatcher-heartbeat",
    "node_certificate_validity_s": "--cert-expiry",
    "acme": "--acme-directory, --acme-mail, --acme-agree or --acme-ca",
    "renewal_grace_s": "Spec.CAConfig.RenewalGrace",
    "tls_constraints": "Spec.TLSConstraints",
    "replacement_delay_s": "Spec.Orchestration.ReplacementDelay",
    "serves_ipv6": "--ipv6-clients or --no-ipv6-clients",
}
"""The option or request key for each field of `ClusterSpec`."""


def check_forced_init(body: Json, cluster: Cluster, availability: Availability) -> None:
    """Check that a request to force a new cluster changes no setting that the cluster keeps.

    Args:
        body: The body of `POST /swarm/init`.
        cluster: The cluster to recover.
        availability: This node's current availability.

    Raises:
        InvalidArgumentError: If an option differs from the current setting.
    """
    request, parsed = Fields(canonical(body, SWARM_INIT)), read_init(body)
    given = {key for key, value in request.raw().items() if value}
    if parsed.subnet_size == DEFAULT_SUBNET_SIZE:
        given.discard("SubnetSize")  # the Docker CLI always sends it
    for option, key, name in _FIXED_SETTINGS:
        if key in given and getattr(parsed, name) != getattr(cluster, name):
            raise _rejection(option, "Only a new cluster can have another value")
    spec = read_cluster_spec(request.fields("Spec").raw(), cluster.spec)
    for name, option in _SPEC_SETTINGS.items():
        if getattr(spec, name) != getattr(cluster.spec, name):
            raise _rejection(option, "Change the setting afterward with `hivewire swarm update`")
    if "Availability" in given and parsed.availability is not availability:
        raise _rejection("--availability", "Change it afterward with `hivewire node update`")


def _rejection(option: str, remedy: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"--force-new-cluster keeps the cluster's settings: omit {option}. {remedy}"
    )
