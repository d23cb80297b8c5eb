"""The data plane of one node: it makes the kernel (or user space) match a NodePlan.

This room knows networks, endpoints, peers and services as *addresses*; it knows nothing of Raft,
tasks, gossip or who decided the plan.

Modules:
    addressing: Addresses that follow from a node's index: the same on every node without any
        exchange (pure).
    balance: Chooses a backend for a new connection, as the kernel's rules do (pure).
    diff: Compares two states of a node and returns the operations between them, in order (pure).
    dns: The DNS server of every sandbox: names of services and tasks, and everything else upstream.
    driver: The interface of every data-plane driver (kernel, user space, memory).
    ingress: The edge: ends TLS for published services, or passes it on by name, and picks a replica
        in turn.
    kernel: The kernel driver: namespaces, bridges, VXLAN devices and nftables match the plan.
    libseccomp: The binding to libseccomp, which compiles system call rules into a BPF filter.
    memfd: Anonymous files in memory, for data that must not reach a disk.
    plan: The desired state of one node's data plane, as plain immutable values (pure).
    sidecar: Starts, confines and controls the helper processes that outlive the daemon.
    state: Derives a node's wanted state from its plan: networks, sandboxes and ingress (pure).
    wireguard: The speaker: WireGuard in user space, for nodes whose kernel has no module for it.
"""
