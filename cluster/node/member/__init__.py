"""The components that run while a node is a cluster member.

Modules:
    addresses: Chooses the addresses that a node listens on and advertises.
    agent: The agent of every node, manager or not: session, gossip, tasks and data plane.
    cluster_member: One membership: the agent that every node has, and the manager's part where it
        is one.
    conditions: Measures this node's disk and kernel tables, and explains its conditions.
    description: Describes the machine that a node runs on.
    enrollment: Makes this node a member of a cluster, its own or another, and forgets that it was
        one.
    gossip_peer: Configures this node's gossip peer, and probes the hosts of members that gossip
        declares dead.
    https_proxy: The edge of this node: it gets what the worker plans, and is asked what it has
        counted.
    lifecycle: Holds this node's membership: one `ClusterMember` after another, as long as the disk
        has one.
    manager_connections: Finds the managers, and opens the agent's sessions and requests to them.
    shutdown: Prepares a node for the shutdown of its machine, and tells the managers about a recent
        reboot.
    trust: Keeps this node's certificate, its role in it, and the roots that it trusts as managers
        wish.
"""
