"""The managers' control loops, as pure functions that the leader runs (pure).

Each loop has a function `decide(snapshot, now, ...)`, which `cluster.aio.reconcile` calls with the
replicated state and the Unix time in seconds. It returns the changes that move the cluster toward
its desired state. One call is a *pass*.

The loops are level-triggered: after its changes are applied, `decide` returns nothing. Any prefix
of the returned changes may be committed on its own.

A loop with timers also has `next_wakeup(snapshot, now)`. It returns the seconds (> 0) until the
loop must run again even if the state does not change, or None if no timer is pending.

Modules:
    admission: Validates network and service specs before the API proposes a change (pure).
    batch: Runs all task control loops in sequence and combines their changes in one transaction
        (pure).
    certificates: Control loops for certificates and signing keys (pure).
    clock: Deadline checks that also record when a control loop must run again (pure).
    constraints: Parses and evaluates placement constraints such as `node.role == manager` (pure).
    container_networks: Validates a node's requests to connect or disconnect a container's networks
        (pure).
    floating: Validates floating addresses, and selects the nodes that may hold them (pure).
    guests: Handles a node's requests to attach a guest to a network (pure).
    image_copies: Decides which nodes keep local images, and which nodes may fetch an image from
        which (pure).
    incremental: Runs the control loops only for services whose inputs have changed (pure, except
        for a cache).
    ipam: IP address management: subnets, addresses, VNIs and published ports (pure).
    liveness: Decides which nodes are ready, restarting or down, and times their absence (no I/O).
    moves: Decides which tasks must move off a working node, and when (pure).
    orchestrator: Creates and stops tasks so that each slot of every service has one live task
        (pure).
    reaper: Deletes old tasks, and orphans the tasks of nodes that stay down (pure).
    rebalance: Plans the moves that spread a service evenly over its eligible nodes (pure).
    reboots: Keeps replicas from concentrating on the first node that returns from a reboot (pure).
    replacement: Decides when a DOWN node's tasks are replaced, and which ones are kept if it
        returns (pure).
    restart: Applies a service's restart policy to a task that has exited, as Docker Swarm does
        (pure).
    rollout: Drives the rolling update of one service (pure).
    scheduler: Assigns pending tasks to nodes (pure).
    slot_history: Passes a summary of a slot's earlier tasks to the next one, for the scheduler
        (pure).
    slot_updates: Replaces tasks within their slots after an exit, a node loss or a spec change
        (pure).
    slots: Groups a service's tasks by slot, and classifies tasks by their state (pure).
    standalone: Handles a node's requests for standalone containers, as created by `docker run`
        (pure).
    stateful: Keeps tasks on the nodes of their volumes, and keeps at-most-one tasks from
        overlapping (pure).
    volume_moves: Plans volume moves, stops the tasks that use the volumes, and aborts abandoned
        moves (pure).
    volume_removal: Decides whether a node may delete one of its volumes (pure).
"""
