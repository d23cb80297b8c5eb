"""The worker side of a node: runs its tasks, publishes their endpoints, and plans its data plane.

The entry point is `worker.Worker`. A scope is a gossip topic: one overlay network, or the ingress
scope for published ports. An allocation is the managers' signed permission to publish an endpoint.

Modules:
    access_plan: Plans the access policies and source checks of a node's sandboxes (pure).
    conflicts: Resolves conflicts between endpoints that claim the same name, address or port
        (pure).
    downtime: Measures the agent's downtime, to decide whether its saved assignment is still usable.
    drain: Determines whether every node has stopped sending new connections to a task (pure).
    drain_acks: Encodes the `applied` gossip record, with which a node acknowledges draining tasks
        (pure).
    dual_stack: Decides where the tasks of dual-stack networks are offered over IPv6 (pure).
    endpoints: Builds this node's endpoint records from the managers' allocations and task phases
        (pure).
    gossip_view: Decodes and verifies the endpoint records that other nodes publish in gossip
        (pure).
    gossip_watcher: Watches gossip, and maintains the verified endpoint records of the other nodes.
    guest_plan: Translates an attachment into the guest of its sandbox in the data plane plan
        (pure).
    host_probe: Probes the hosts of dead gossip members, to distinguish a stopped daemon from a
        failed host.
    http_sites: Plans the sites of this node's HAProxy: hostnames, their paths and the replicas
        (pure).
    https_routes: Plans the routes of this node's HTTPS proxy: hostnames and their backend replicas
        (pure).
    listener_monitor: Polls the listening sockets of the tasks on dual-stack networks (see
        `dual_stack`).
    network_plan: Plans one overlay network of a node: remote endpoints, VIPs and DNS names (pure).
    plan_cache: Memoizes pure functions from one data plane plan to the next.
    plan_loop: Reconciles the node's data plane and its gossip records with the desired state.
    planner: Computes a node's data plane plan from its assignment, gossip records and liveness
        (pure).
    port_access: Decides which restriction applies to each published port of a node (pure).
    port_conflicts: Detects ports on which other programs on this host listen, so that services do
        not take them.
    publisher: Publishes and withdraws this node's gossip records to match the desired set.
    readiness: Determines whether this node can serve the traffic that clients send to it (pure).
    start_gate: Delays a task's start until the access policies on its networks account for it
        (pure).
    state_file: Persists the state that the agent needs to restart without a manager, in
        `worker/state`.
    tasks: Runs the tasks of one node: state machine, health checks and restarts.
    traffic: Decides which peers receive new connections, and which keep their open ones (pure).
    worker: The agent of one node, which runs the tasks that the managers assign to it.
"""
