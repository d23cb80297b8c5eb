"""The managers' control loops: each is a pure `decide`, run on the leader by
`cluster.aio.reconcile`.

`decide(snapshot, now, ...)` is given the whole replicated state and the time (unix seconds), and
returns the changes that bring it nearer to what the users wished. It is level-triggered: applied to
its own result it returns nothing. Any prefix of what it returns may be committed alone.
`next_wakeup(snapshot, now)`, where there is one, returns the seconds (> 0) after which time alone
may ask for something, or None.

Modules:
    admission: Refuses invalid specs before the API proposes anything (pure).
    batch: Runs all control loops in one transaction: from a new service to its assigned tasks
        (pure).
    certificates: Control loops for certificates and signing keys (pure).
    clock: The time of one look, which notes when time alone may change what is decided (pure).
    constraints: What a node must have for a task: `node.role == manager` and so on, and features
        (pure).
    incremental: Runs the control loops for the services that may need something (pure, but for its
        memory).
    ipam: IP address management: subnets, addresses, VNIs and published ports (pure).
    liveness: Decides which nodes are ready, restarting or down, and times their absence (no I/O).
    moves: Decides which tasks leave a working node, and when (pure).
    orchestrator: Keeps one live task in each slot of every service (pure).
    reaper: Deletes tasks that nobody needs any more (pure).
    rebalance: Plans the moves that spread a service evenly over its eligible nodes (pure).
    reboots: Keeps replicas from piling up on the first node that returns from a reboot (pure).
    replacement: Decides when the tasks of a DOWN node are replaced, and which ones stay if it
        returns (pure).
    restart: Decides when to replace a task that ended by itself: Swarm's restart policy (pure).
    rollout: Decides how a rolling update of one service goes on (pure).
    scheduler: Chooses a node for each pending task (pure).
    slot_history: Passes a summary of a slot's earlier tasks to the next one, for the scheduler
        (pure).
    slot_updates: Replaces tasks in their slots: restarts, lost tasks, and tasks of an old spec
        (pure).
    slots: Groups a service's tasks by slot (pure).
    standalone: Tasks without a service: what `docker run` makes on a node (pure).
    stateful: Keeps tasks on the nodes of their volumes, and at-most-one tasks apart (pure).
    volume_moves: Plans volume moves, stops their users, and aborts abandoned moves (pure).
    volume_removal: Decides whether a node may delete one of its volumes (pure).
"""
