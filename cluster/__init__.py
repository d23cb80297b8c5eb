"""The cluster: what should run, where, and with which addresses.

This room owns the domain model and joins the other two: it feeds `dataplane` from the replicated
store and from `gossip`, which do not know each other.

Modules:
    acme: certificates for names on the web, from an authority
    agent: the worker side: runs this node's tasks and plans its data plane
    allocation: what a node may publish of its tasks, signed by the managers
    api: the Docker Engine API subset
    ca: certificates, join tokens, TLS contexts
    cli: the `hivewire` command
    compose: Compose files -> requests to the API (pure)
    confinement: confines helper processes to the root of an image or a task
    connection: a connection that is counted as somebody's
    consensus: Raft: the only door to pysyncobj
    control: the managers' control loops, as pure functions
    dispatch: port 2377: joining, sessions between nodes and managers
    fault_barrier: keeps one object from failing a list, a session or a control loop
    file_tree: walks, measures and removes untrusted directory trees
    free_space: keeps images from filling the disk
    image_attributes: the extended attributes that an image may set
    images: container images: pulled, unpacked, collected
    local: a cluster of several nodes on one machine
    migration: a Docker Swarm -> stack files and a script (pure)
    model: the objects of a cluster
    node: one daemon: the composition root
    private_file: small files, replaced as a whole
    reconcile: the one control loop
    runtime: how tasks are run
    state: the replicated state and its changes
    store: the latest snapshot, watched, and the way to change it
    syscalls: the Linux calls that Python 3.11 lacks (lean: see `runtime`)
    tar_stream: packs and unpacks the streams of `cp`
    task_group: groups of tasks that leave no cancellation behind
    tls_bridge: TLS whose two directions end separately
    user_namespace: what an ordinary user may do on this machine
    volumes: what tasks keep beyond their end, and whatever else they mount
"""
