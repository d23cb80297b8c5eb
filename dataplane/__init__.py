"""The data plane of one node: it makes the kernel (or user space) match a NodePlan.

This room knows networks, endpoints, peers and services as *addresses*; it knows nothing of Raft,
tasks, gossip or who decided the plan.

Modules:
    addressing: addresses that follow from a node's index
    balance: choosing a backend
    companion: the process that answers tasks while their daemon is away
    control_client: what a daemon has of such a process
    control_socket: how daemons find and ask such a process
    detached: processes that outlive the daemon
    diff: two plans into what must change, in order
    dns: the DNS server of a sandbox
    documents: what the daemon and such processes exchange
    driver: what every driver must do
    ingress: the edge, which ends TLS for published services
    kernel: namespaces, bridges, VXLAN and nftables
    libseccomp: compiles and loads seccomp filters
    memfd: anonymous files in memory
    memory: a driver for tests and the simulator
    plan: the desired state
    privileges: confines the DNS, WireGuard and TLS proxy processes
    replies: validates the replies of those processes
    speaker: WireGuard in user space, for kernels without it
    state: what a plan means for one node
"""
