"""Computes a node's internal IP and MAC addresses from its node number (pure).

Every node has a unique number, its index, so any node can compute another node's addresses. Most
come from the *gateway pool*, a cluster-wide /12 that no overlay subnet may overlap. Node N owns the
Nth /24 of the pool, its *gateway subnet*. That subnet contains the addresses through which the
node's tasks reach the outside, and the node's own address on the ingress VXLAN, which carries
published-port traffic between nodes.
"""

from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

PORT_MAX = 65_535
Address = IPv4Address | IPv6Address
"""An IPv4 or IPv6 address of a task's interface, a node or a service (VIP).

A plan lists only the IPv4 addresses of tasks and VIPs. `dual_stack` derives their IPv6 addresses.
"""
Prefix = IPv4Network | IPv6Network
NODE_INDEX_MAX = 4094
"""Highest number that can be assigned to a node.

Connections to published ports get a firewall mark with the number of the node that received them.
The mark has 12 bits for that number.
"""
GATEWAY_POOL = IPv4Network("100.64.0.0/12")
"""The gateway pool of a cluster whose state names none, so it must never change.

`swarm init` records the pool of a new cluster.
"""
GATEWAY_POOL_PREFIX_LENGTH = 12
GATEWAY_POOLS = (
    IPv4Network("240.0.0.0/12"),
    IPv4Network("10.224.0.0/12"),
    IPv4Network("10.208.0.0/12"),
    IPv4Network("172.16.0.0/12"),
)
"""A new cluster takes the first of these ranges that its host does not use.

A pool cannot be changed, so it must suit the hosts that join later. The first is reserved address
space (RFC 1112), because clouds, VPNs and container engines use all private ranges.
"""
PROXY_SUBNET = IPv4Network("10.72.87.0/24")
"""The source addresses of the HTTPS proxy for tasks that expect a reverse proxy.

Applications trust them, so it must never change. No interface has them, and source NAT hides any
other sender that does (see `dataplane.kernel.rules.ingress_rules`).
"""
SHARED_SPACE = IPv4Network("100.64.0.0/10")
"""The shared address space for carrier-grade NAT (RFC 6598)."""
INGRESS_VNI = 4096
"""VXLAN ID (VNI) of the ingress network, which carries published-port traffic between nodes.

Overlay networks get higher IDs.
"""
PROBE_VNI = INGRESS_VNI - 1
"""VXLAN ID of the network that tests plain VXLAN if the ingress network is encrypted."""
GATEWAY_HOSTS = range(2, 254)
"""Values of the last address byte that a node may assign to tasks from its own /24 subnet."""
INGRESS_HOST = 254
"""The last byte of every node's address on the ingress VXLAN."""
_WIREGUARD_POOL = IPv4Network("240.16.0.0/16")
"""Addresses inside the WireGuard tunnels. The range is reserved (RFC 1112), so it cannot contain a
node's data-path address.
"""


def address_order(address: Address) -> tuple[int, int]:
    """Return a sort key for addresses of both families, which cannot be compared directly."""
    return address.version, int(address)


def gateway_subnet(index: int, pool: IPv4Network) -> IPv4Network:
    """Return the /24 of `pool` that belongs to node number `index`.

    Each task on that node gets an address from it for the interface that leads to the host.
    """
    return IPv4Network((int(pool.network_address) + (_checked(index) << 8), 24))


def gateway_address(index: int, pool: IPv4Network) -> IPv4Address:
    """Return the address that the tasks on node number `index` use as their default gateway."""
    return gateway_subnet(index, pool).network_address + 1


def ingress_address(index: int, pool: IPv4Network) -> IPv4Address:
    """Return the address of node `index` on the ingress VXLAN."""
    return gateway_subnet(index, pool).network_address + INGRESS_HOST


def is_ingress_address(address: IPv4Address, pool: IPv4Network) -> bool:
    """Return whether `address` is that of some node on the ingress VXLAN."""
    return address in pool and address.packed[-1] == INGRESS_HOST


def return_address(pool: IPv4Network) -> IPv4Address:
    """Return the dummy next-hop address for routing replies to published-port connections.

    A reply must travel back over the ingress VXLAN to the node that the client connected to. Routes
    use this one address to stand for that node, whichever it is. No node actually has the address.
    """
    return pool.network_address + INGRESS_HOST


def ingress_mac(index: int) -> str:
    """Return the MAC address of node `index` on the ingress VXLAN."""
    return f"02:fe:00:00:{_checked(index) >> 8:02x}:{index & 255:02x}"


def wireguard_address(index: int) -> IPv4Address:
    """Return the address of node `index` inside the WireGuard tunnels."""
    return _WIREGUARD_POOL.network_address + _checked(index)


def is_wireguard_address(address: Address) -> bool:
    """Return whether the address is in the range used inside the WireGuard tunnels."""
    return address in _WIREGUARD_POOL


def endpoint_mac(address: Address) -> str:
    """Return the MAC of the endpoint with this overlay address (Docker's 02:42 scheme)."""
    return "02:42:" + ":".join(f"{byte:02x}" for byte in address.packed[-4:])


def _checked(index: int) -> int:
    if not 1 <= index <= NODE_INDEX_MAX:
        raise ValueError(f"invalid node index {index}: expected 1 to {NODE_INDEX_MAX}")
    return index
