"""The managers' control loops: each is a pure `decide`, run on the leader by `cluster.reconcile`.

`decide(snapshot, now, ...)` is given the whole replicated state and the time (unix seconds), and
returns the changes that bring it nearer to what the users wished. It is level-triggered: applied to
its own result it returns nothing. Any prefix of what it returns may be committed alone.
`next_wakeup(snapshot, now)`, where there is one, returns the seconds (> 0) after which time alone
may ask for something, or None.

Modules:
    address_usage: an index of the addresses that services and tasks hold
    addresses: IPv4 subnets and the addresses in them
    admission: what the API refuses before it proposes anything
    allocation_key: what the managers sign allocations with
    allocator: VNIs, subnets, virtual IPs, published ports, tasks' addresses
    batch: all loops in one transaction, from a new service to its assigned tasks
    ca_rotation: replaces the cluster's root certificate
    clock: the time of one look, and when to look again
    constraints: placement constraints
    incremental: all loops, for the services that may need something
    liveness: which nodes are ready, restarting or down, and for how long
    moves: which tasks leave a drained node, and when
    orchestrator: one live task in each slot of every service
    reaper: forgets tasks that nobody needs any more
    rebalance: plans the moves that spread a service evenly
    reboots: limits the replicas on the first nodes that return from a reboot
    replacement: when a down node's tasks are replaced, and which are kept when it returns
    restart: when an ended task is replaced
    rollout: how a rolling update goes on
    scheduler: a node for each pending task
    slot_history: which nodes a restart prefers and avoids
    slot_updates: what becomes of a slot: restarts, lost tasks, old specs
    slots: a service's tasks by slot
    standalone: tasks without a service, which nodes ask for
    stateful: keeps tasks on the nodes of their volumes, and at-most-one tasks apart
    tls_nodes: selects the nodes that terminate TLS
    volume_moves: plans volume moves, stops their users, and aborts abandoned moves
    volume_removal: decides whether a node may delete a volume
    web_certificates: which certificates are ordered, renewed, retried and forgotten
"""
