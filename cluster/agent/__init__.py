"""The worker side of a node: runs its tasks, publishes their endpoints, plans its data plane.

`worker.Worker` is what the node drives. Modules marked (p) are pure.

Modules:
    conflicts: Resolves conflicts: two endpoints that claim one name, address or port (pure).
    downtime: Measures how long the agent was down, to tell whether its saved assignment is still
        plausible.
    drain: Tells whether every node has stopped sending new connections to a task (pure).
    drain_acks: A node's `applied` record: which draining tasks its own plan no longer connects to
        (pure).
    endpoints: Composes this node's own endpoint records: the managers' allocation and a phase
        (pure).
    gossip_view: Reads the records in gossip: whose count, and which endpoints they hold (pure).
    gossip_watcher: Listens to gossip, and keeps the records that the managers have signed.
    host_probe: Finds out which dead members' machines still answer: only their daemon is gone.
    https_routes: Plans what this node's edge serves: names on the web and the replicas behind them
        (pure).
    network_plan: Plans one overlay network of a node: remote endpoints, virtual IPs and names
        (pure).
    plan_cache: Memoizes pure functions from one plan to the next (pure, but for its memory).
    plan_loop: Applies a new plan to the data plane, and publishes to gossip, whenever something
        changes.
    planner: Joins assignment, gossip and liveness into one NodePlan (pure).
    port_conflicts: Finds ports that other programs of this machine listen on: no service takes
        them.
    publisher: Publishes and withdraws this node's records in gossip until they are as wanted.
    state_file: Saves what the agent needs to go on alone: `worker/state` below the node's
        directory.
    tasks: Runs the tasks of one node: state machine, health checks and restarts.
    traffic: Decides which peers receive new connections, and which keep their open ones (pure).
    worker: The agent of one node: runs the tasks that the managers assign to it.
"""
