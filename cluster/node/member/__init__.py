"""The components that run while a node is a cluster member.

Modules:
    address_hook: Runs the operator's `--address-hook`, which asks a cloud provider to route an
        address here.
    addresses: Chooses and validates the addresses that a node listens on and advertises.
    agent: The agent that runs on every member: manager session, gossip, tasks and data plane.
    cluster_member: Runs a cluster member: the agent, certificate renewal and, on a manager, the
        manager.
    conditions: Detects when this node runs low on disk space, conntrack entries or neighbor (ARP)
        entries.
    containers: Starts the stopped containers with `--restart always` once, when the daemon starts.
    description: Collects the host information that a node reports to the API and the managers.
    enrollment: Writes and deletes the files that make this node a cluster member.
    floating: Drives this node's part in the cluster's floating addresses.
    gossip_peer: Configures this node's gossip peer, and probes the hosts of members that gossip
        declares dead.
    http_routing: Reports on this node's HTTP routing: whether it has HAProxy, and the requests of
        each service.
    https_proxy: Configures this node's HTTPS proxy and polls its statistics.
    lifecycle: Starts, restarts and stops the `ClusterMember` to match the membership on disk.
    manager_connections: Finds the managers, and opens this node's connections to them.
    readiness: Tracks whether this node should receive traffic from outside the cluster.
    shutdown: Prepares a node for a host shutdown, and reports a recent reboot to the managers.
    trust: Keeps this node's certificate, role and trusted root CAs in sync with the cluster state.
"""
