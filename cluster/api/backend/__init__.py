"""The interfaces through which the API reaches its node.

Each route class depends only on the interfaces that it uses. `cluster.node.node.Node` implements
all of them.

Invariants: no method blocks the event loop. Every failure that a user can cause or observe is
raised as an error from `cluster.model.errors`, whose message is shown to the user.

Modules:
    agent_view: The agent's local view of the cluster and the data plane, available without a
        manager.
    cluster_store: The API's interface to the replicated cluster state.
    exposition: Metric definitions and their encoding for Prometheus (pure).
    interfaces: Combinations of the node's interfaces, for routes that need more than one of them.
    local_guests: The API's interface to the attachments of the local node.
    local_node: The API's interface to the tasks, images, volumes and diagnostics of the local node.
    membership: The API's interface for creating, joining, leaving, backing up and restoring a
        cluster.
    node_context: The part of the node's interface that every route may use: its identity, state and
        clock.
    remote_nodes: The API's interface for sending requests to other nodes.
"""
