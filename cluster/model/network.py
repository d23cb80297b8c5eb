"""Overlay networks and their specs (pure)."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv4Network, IPv6Interface, IPv6Network

from cluster.model.cluster import ENCRYPTED_PATH_PORT
from cluster.model.ids import Meta, NetworkId
from cluster.model.labels import ATTACH_CONSTRAINT_LABEL
from dataplane.dual_stack import SubnetPair
from dataplane.plan import IPV6_EXTRA_BYTES, OVERLAY_MTU, VXLAN_BYTES, WIREGUARD_OVERHEAD_BYTES

INGRESS_NETWORK_NAME = "ingress"
ENCRYPT_INGRESS = (
    "encrypt the ingress network. Unpublish the ports of all services, run `hivewire network rm "
    "ingress` and `hivewire network create --ingress --opt encrypted ingress`, then publish them "
    "again"
)
"""The end of each remedy that needs an encrypted ingress network."""
MTU_OPTION = "com.docker.network.driver.mtu"
"""The network option that sets the MTU of the path between nodes in bytes, as in Docker."""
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
    aux_addresses: dict[str, str] = field(default_factory=dict)
    """Addresses that are never allocated, by the name that the user gave them."""

    def with_gateway(self) -> SubnetSpec:
        """Return the subnet with its gateway, which defaults to the first host address."""
        return self if self.gateway else replace(self, gateway=str(IPv4Network(self.subnet)[1]))


@dataclass(frozen=True, slots=True)
class NetworkSpec:
    """The user-specified configuration of an overlay network."""

    name: str
    labels: dict[str, str] = field(default_factory=dict)
    driver: str = "overlay"
    options: dict[str, str] = field(default_factory=dict)
    attachable: bool = False
    internal: bool = False
    ingress: bool = False
    subnets: tuple[SubnetSpec, ...] = ()
    """The IPv4 subnets. If empty, one subnet is allocated from the cluster's address pool."""
    docker: str = "{}"
    """The creation request as the Docker client sent it, in JSON."""
    is_dual_stack: bool = False
    """Whether the network has IPv6 in addition to IPv4."""
    subnet6: SubnetSpec | None = None
    """The IPv6 subnet. If None, a dual-stack network gets one from the cluster's prefix."""
    is_over_ipv6: bool = False
    """Whether the cluster's nodes have IPv6 addresses, which leaves a smaller MTU."""

    @property
    def is_encrypted(self) -> bool:
        """Whether the network's traffic between nodes is encrypted."""
        return asks_for_encryption(self.options)

    @property
    def attach_constraints(self) -> tuple[str, ...]:
        """The constraints that a node must meet to attach containers and guests."""
        text = self.labels.get(ATTACH_CONSTRAINT_LABEL)
        return () if text is None else tuple(text.split(","))

    @property
    def overhead_bytes(self) -> int:
        """The size that encapsulation adds to each packet between nodes."""
        wireguard = WIREGUARD_OVERHEAD_BYTES if self.is_encrypted else 0
        return VXLAN_BYTES + wireguard + (IPV6_EXTRA_BYTES if self.is_over_ipv6 else 0)

    @property
    def mtu(self) -> int:
        """The MTU of the tasks' interfaces in bytes. A node with a smaller link reduces it."""
        return int(self.options.get(MTU_OPTION, OVERLAY_MTU + VXLAN_BYTES)) - self.overhead_bytes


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
    subnet6: str = ""
    """The IPv6 subnet of a dual-stack network in CIDR notation, once it is allocated."""

    def address6(self, address: str) -> IPv6Interface | None:
        """Return the IPv6 counterpart of an IPv4 address in this network, if it is dual-stack."""
        if not self.subnet6 or not address:
            return None
        pair = SubnetPair(IPv4Network(self.subnet), IPv6Network(self.subnet6))
        return pair.interface(IPv4Address(address))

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


def asks_for_encryption(options: Mapping[str, str]) -> bool:
    """Return whether a network with these driver options is encrypted."""
    return options.get(ENCRYPTED_OPTION, "false") not in ("false", "0")


def encryption_cost(port: int = ENCRYPTED_PATH_PORT) -> str:
    """Return the note for a new cluster that encrypts all networks, and uses `port` for that."""
    return (
        f"traffic between nodes is encrypted with WireGuard, so allow {port}/udp between them. "
        "Encryption costs CPU time, which can limit bulk transfer, most of all on nodes without "
        "the kernel's WireGuard. To do without it, create the cluster with --no-encrypt"
    )
