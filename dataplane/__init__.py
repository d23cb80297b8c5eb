"""Configures one node's container networking: overlay networks, load balancing, DNS and HTTPS.

The input is a `NodePlan`, which describes the node's desired network configuration. This package
sets up the kernel and the helper processes (sidecars) to match it. It works only with addresses,
and does not depend on Raft, tasks, gossip or the code that computes the plan.

Modules:
    access: Describes which clients may use a published port, and at which of a node's addresses
        (pure).
    addressing: Computes a node's internal IP and MAC addresses from its node number (pure).
    affinity: Maps each client address to one backend, without state (pure).
    balance: Round-robin backend selection, equivalent to the kernel's load-balancing rules (pure).
    diff: Computes the ordered operations that take a node from one state to another (pure).
    dns: The embedded DNS server: resolves service and task names, and forwards all other queries.
    driver: The interface that every data-plane driver implements, and its result types.
    dual_stack: Derives the IPv6 addresses of dual-stack networks from their IPv4 addresses (pure).
    floating: Floating addresses: IP addresses that move between the nodes on one layer-2 segment.
    guests: The desired and the observed state of guests: workloads that hivewire does not run
        (pure).
    haproxy: Routes HTTP requests with the distribution's HAProxy, behind the HTTPS proxy.
    ingress: The HTTPS proxy: terminates TLS or routes it by SNI, and load-balances across replicas.
    kernel: The kernel driver, which implements a plan with namespaces, bridges, VXLAN and nftables.
    libseccomp: The binding to libseccomp, which compiles system call rules into a BPF filter.
    listener: A listening socket of the host, and whether it conflicts with a published port (pure).
    memfd: Anonymous files in memory, for data that must not reach a disk.
    plan: The desired state of one node's data plane, as immutable values (pure).
    policy: The desired state of access policies and anti-spoofing filters (pure).
    sidecar: Starts, confines and controls the sidecars: processes that keep running without the
        daemon.
    state: Derives the desired state of a node's devices and rules from its plan (pure).
    wireguard: Userspace WireGuard, for nodes that cannot use the kernel's implementation.
"""
