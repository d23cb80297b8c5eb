"""IP address management: subnets, addresses, VNIs and published ports (pure).

Modules:
    address_usage: An index of the IP addresses in use by services and tasks (pure, except for a
        cache).
    addresses: Allocates IPv4 subnets from pools, and addresses from subnets (pure).
    allocator: Allocates cluster-wide unique resources: VNIs, subnets, IP addresses and published
        ports (pure).
    container_claims: Decides whether a standalone container may have the ports and addresses that
        it requests (pure).
    ipv6: Validates and allocates the IPv6 subnets of dual-stack networks (pure).
"""
