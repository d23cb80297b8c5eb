"""The kernel driver: namespaces, bridges, VXLAN devices and nftables match the plan.

Modules:
    counters: Reads traffic counters and the balancers' backends from the kernel, for people who
        watch.
    deferred_flows: Tracked connections to delete later, when there is time (pure).
    driver: The kernel driver: makes this node's namespaces, devices and rules match a plan.
    encryption: Performing the operations on this node's end of the encrypted tunnels: the sealed
        namespace.
    executor: Performs operations, each with the module for its kind of object.
    features: Detects optional features of this kernel by trying each rule form.
    firewalls: Finds other firewalls that drop forwarded packets, and names the command that mends
        it.
    forwarding: Enables IPv4 forwarding for tasks without turning the host into a router.
    listeners: Lists the ports that processes listen on in a network namespace.
    names: Names and numbers by which the kernel driver knows what is its own (pure).
    netlink: Netlink sockets, and codecs for the netlink families that the driver uses.
    netns: Network namespaces: making, pinning, entering and forgetting them.
    networks: Performing the operations on networks: a namespace with a bridge and a tunnel device
        each.
    node: Performing the operations on the node itself: gateway, ingress tunnel, ports, routing.
    observe: Reads this node's current state back from the kernel.
    pmtu: Measures how long the datagrams may be that this node's tunnels send to each other node.
    preflight: Checks this machine for what the kernel driver needs, and names each remedy.
    resets: Ends the connections to backends that can no longer close them, in the current
        namespace.
    rules: Renders and applies nftables rules.
    sandboxes: Performing the operations on sandboxes: a namespace per task with its interfaces.
    tables: Sizes and reads the kernel's conntrack table and IPv4 neighbor (ARP) table.
    tailscale: Finds Tailscale's anti-spoofing rule where it drops a cluster's own packets.
    uplink: Reads the machine's own devices: addresses, routes, and their MTU.
    watch: Watches the kernel's notifications for changes that other programs make to our state.
"""
