"""Derives the leases of a node's VMs from its plan (pure). The sidecar does not import this."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface

from dataplane.dns.dhcp.codec import Lease
from dataplane.dns.zone import SEARCH_DOMAIN
from dataplane.guests import TapDevice
from dataplane.plan import NodePlan


@dataclass(frozen=True, slots=True)
class PlannedLease:
    """A VM's lease, whose MTU must still be replaced by that of the tap device."""

    lease: Lease
    revision: int
    """Changes each time that the VM starts, after which its lease and socket are renewed."""


def leases_of(plan: NodePlan) -> Mapping[str, PlannedLease]:
    """Return the lease of each sandbox that has a tap device, by sandbox ID."""
    networks = {network.id: network for network in plan.networks}
    leases: dict[str, PlannedLease] = {}
    for sandbox in plan.sandboxes:
        if sandbox.guest is None or not isinstance(sandbox.guest.device, TapDevice):
            continue
        (interface,) = sandbox.interfaces
        network = networks[interface.network]
        own = network.subnet_of(interface.address) or network.subnets[0]
        lease = Lease(
            address=IPv4Interface((interface.address, own.prefix.prefixlen)),
            gateway=IPv4Address(own.gateway),
            mtu=network.mtu,
            domain=SEARCH_DOMAIN,
            has_default_route=sandbox.gateway_address is not None,
            routes=tuple(subnet.prefix for subnet in network.subnets if subnet != own),
        )
        leases[sandbox.id] = PlannedLease(lease, sandbox.guest.revision)
    return leases
