"""IP address management: subnets, addresses, VNIs and published ports (pure).

Modules:
    address_usage: An index of the addresses that services and their tasks hold (pure, but for its
        memory).
    addresses: IPv4 subnets and the addresses in them (pure).
    allocator: Allocates what must be unique in the cluster: VNIs, subnets, addresses, ports (pure).
"""
