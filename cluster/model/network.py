"""Overlay networks and their specs (pure)."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv4Network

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
    aux_addresses: dict[str, str] = field(default_factory=dict[str, str])
    """Addresses that are never allocated, by the name that the user gave them."""

    def with_gateway(self) -> SubnetSpec:
        """Return the subnet with its gateway, which defaults to the first host address."""
        return self if self.gateway else replace(self, gateway=str(IPv4Network(self.subnet)[1]))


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
    """The IPv4 subnets. If empty, one subnet is allocated from the cluster's address pool."""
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
    """The first subnet in CIDR notation. Empty until it is allocated."""
    gateway: str = ""
    meta: Meta = Meta()

    @property
    def subnets(self) -> tuple[SubnetSpec, ...]:
        """All IPv4 subnets, each with its gateway. Empty until the network is allocated."""
        if not self.subnet:
            return ()
        first, *others = self.spec.subnets or (SubnetSpec(""),)
        return (
            replace(first, subnet=self.subnet, gateway=self.gateway),
            *(replace(it.with_gateway(), subnet=str(IPv4Network(it.subnet))) for it in others),
        )

    def subnet_of(self, address: str) -> SubnetSpec:
        """Return the subnet that contains an address of this network, which must be allocated."""
        first, *others = self.subnets
        return next((it for it in others if IPv4Address(address) in IPv4Network(it.subnet)), first)
