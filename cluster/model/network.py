"""Overlay networks and their specs (pure)."""

from __future__ import annotations

from dataclasses import dataclass, field

from cluster.model.ids import NetworkId
from cluster.model.meta import Meta

INGRESS_NETWORK_NAME = "ingress"
MTU_OPTION = "com.docker.network.driver.mtu"
"""The network option that sets the MTU, in bytes, of the network's interfaces on all nodes."""
ENCRYPTED_OPTION = "encrypted"
"""The network option that encrypts and authenticates the network's traffic between nodes."""


@dataclass(frozen=True, slots=True)
class SubnetSpec:
    """A user-specified subnet of an overlay network."""

    subnet: str
    """The subnet in CIDR notation."""
    gateway: str = ""
    ip_range: str = ""
    """The CIDR from which addresses are allocated. Empty means the whole subnet."""


@dataclass(frozen=True, slots=True)
class NetworkSpec:
    """The user-specified configuration of an overlay network."""

    name: str
    labels: dict[str, str] = field(default_factory=dict[str, str])
    driver: str = "overlay"
    options: dict[str, str] = field(default_factory=dict[str, str])
    attachable: bool = False
    internal: bool = False
    ingress: bool = False
    subnets: tuple[SubnetSpec, ...] = ()
    """At most one subnet. If empty, a subnet is allocated from the cluster's address pool."""
    docker: str = "{}"
    """The creation request as the Docker client sent it, in JSON."""

    @property
    def is_encrypted(self) -> bool:
        """Whether the network's traffic between nodes is encrypted."""
        return self.options.get(ENCRYPTED_OPTION, "false") not in ("false", "0")


@dataclass(frozen=True, slots=True)
class Network:
    """An overlay network, with its allocated VXLAN identifier and subnet.

    The `ingress` network is routed, so tasks have no interface in it.
    """

    id: NetworkId
    spec: NetworkSpec
    vni: int = 0
    """The VXLAN network identifier (4097 to 2^24-1), or 0 until it is allocated."""
    subnet: str = ""
    """The subnet in CIDR notation. Empty until it is allocated."""
    gateway: str = ""
    meta: Meta = Meta()
