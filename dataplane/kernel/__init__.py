"""The kernel driver: namespaces, bridges, VXLAN devices and nftables match the plan.

Modules:
    abilities: what this kernel has of what it may lack
    channel: a netlink socket
    conntrack: forgetting tracked connections
    counters: traffic counters and the balancers' backends, read for people who watch
    deferred_flows: connections still to be forgotten
    driver: the driver itself
    filter_rules: the node's default-deny packet filter as text
    firewalls: other firewalls of the machine that drop what we forward
    forwarding: the forwarding sysctls, and the host's own settings
    ingress_rules: the node's firewall tables as text
    inventory: what the kernel lists, as values
    listeners: which ports processes listen on
    names: names and numbers by which we know what is ours
    netlink: netlink messages and attributes
    netns: making, pinning and entering network namespaces
    networks: operations on networks
    nft: round-robin balancing as nftables text
    nftables: running nftables commands
    node: operations on the node itself
    notices: which notifications of the kernel tell of changes to what is ours
    observe: the kernel's state, read back
    path_probe: how long the datagrams to each other node may be
    perform: operations to the modules that perform them
    preflight: what this machine lacks
    resets: ends the connections to backends that are gone
    rtnetlink: requests about links, addresses, routes, rules and neighbours
    rule_writer: writing firewall tables
    sandboxes: operations on sandboxes
    seal: operations on this node's end of the encrypted tunnels
    seal_rules: who may send to which encrypted network, as text
    tables: limits and use of the conntrack and neighbor tables
    tailscale: finds Tailscale's rule against the gateway pool
    uplink: the addresses of the machine's own devices, and what fits them
    vip_rules: a sandbox's firewall table as text
    watch: hearing when others change what this node forwards by
    wireguard: requests to the kernel's WireGuard
"""
