"""Derives names, and which sandbox sees them, from a plan (pure)."""

from __future__ import annotations

from collections.abc import Mapping

from dataplane.dns.zone import Names, NetworkNames, View
from dataplane.plan import Network, NodePlan

_PORT = 53


def names_of(plan: NodePlan, previous: Mapping[str, NetworkNames]) -> Names:
    """Return the names of `plan`.

    Args:
        plan: what this node forwards.
        previous: names of each network, by its id, from the last call; equal ones are kept.
    """
    names = {network.id: names_in(network) for network in plan.networks}
    for id_, old in previous.items():
        if names.get(id_) == old:
            names[id_] = old
    views = {
        sandbox.id: View(
            tuple(interface.network for interface in sandbox.interfaces),
            # Where no way leads out, DNS would be one.
            has_upstream=sandbox.gateway_address is not None,
            upstreams=tuple((str(address), _PORT) for address in sandbox.resolvers),
            addresses=frozenset(interface.address for interface in sandbox.interfaces),
        )
        for sandbox in plan.sandboxes
    }
    return Names(names, views)


def names_in(network: Network) -> NetworkNames:
    """Return the names of `network`."""
    return NetworkNames(
        network=network.name.lower(),
        addresses={name.name: name.addresses for name in network.names},
        pointers={pointer.address: pointer.name for pointer in network.pointers},
        vips=frozenset(service.vip for service in network.services),
        standalone=frozenset(name.name for name in network.names if name.is_standalone),
        starting={name.name: name.starting for name in network.names if name.starting},
        subnet=network.subnet,
    )
