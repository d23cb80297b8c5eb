"""The kernel driver, which implements a plan with namespaces, bridges, VXLAN and nftables.

Modules:
    counters: Reads traffic counters and installed load-balancer backends from the kernel, for
        monitoring.
    deferred_flows: A queue of conntrack flushes that run in the background after a plan is applied
        (pure).
    driver: The driver that configures this node's namespaces, devices and rules to match a plan.
    encryption: Manages the node's WireGuard device and the isolated network namespace that contains
        it.
    executor: Executes the operations from `dataplane.diff` by dispatching each to the responsible
        module.
    features: Detects optional kernel features by submitting test rules to nftables as a dry run.
    filters: Installs and recognizes the access policies of sandboxes and the source filters of
        networks.
    guests: Connects guests to their sandboxes (see `dataplane.guests`).
    host: Reads and changes the settings that hivewire shares with the rest of the host.
    ipv6: Enables IPv6 on hivewire's interfaces, and detects nodes that cannot run dual-stack
        networks.
    listeners: Lists the listening ports in a network namespace.
    names: The names and numbers that identify the kernel objects that hivewire owns (pure).
    netlink: Netlink sockets, and codecs for the netlink families that the driver uses.
    netns: Creates, pins, enters and deletes network namespaces.
    networks: Manages overlay networks, each of which is a namespace with a bridge and a VXLAN
        device.
    node: Manages the node's gateway device, its ingress VXLAN device and their routes.
    observe: Reads the node's current network state from the kernel.
    pmtu: Measures the path MTU from this node to each other node.
    preflight: Checks that this host meets the kernel driver's requirements, and suggests remedies.
    resets: Resets connections to backends that can no longer close them, in the current namespace.
    rules: Renders and applies nftables rules.
    sandboxes: Manages sandboxes: one network namespace per task, with its interfaces.
    socket_filter: Attaches classic BPF programs to sockets, so that the kernel drops irrelevant
        packets.
    tuntap: Creates and opens TUN and TAP devices in the calling thread's network namespace.
    watch: Detects changes that other programs make to hivewire's network configuration (drift).
"""
