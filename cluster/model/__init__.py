"""The objects of a cluster as plain immutable values, named after SwarmKit's nomenclature (pure).

Each object is a Spec (the user's wish) and what became of it. Addresses are text here, so that the
values travel and persist as they are; `dataplane` has them as numbers.

Modules:
    acme_certificate: Certificates for names on the web that the cluster orders by itself, by ACME
        (pure).
    assignment: An assignment: one node's part of the state, and the cluster's common facts (pure).
    barrier: Lets pure code isolate failures per object; `cluster.aio.fault_barrier` does the
        logging.
    cluster: The cluster itself: settings, trust and address space (pure).
    conditions: Node conditions: shortages of disk space and of room in kernel tables (pure).
    container: What a container has besides its command: mounts, secrets, health checks, limits
        (pure).
    errors: Errors of requests, split by who must act (pure).
    finding: What `hivewire doctor` finds out about a machine and its ways to the others (pure).
    health: How a task is, as its health check tells (pure).
    https: What a service says of its names on the web, by labels that begin with `hivewire.https`
        (pure).
    ids: Identifiers: 25 characters of base36, like Swarm's, so that prefix matching works (pure).
    labels: The service labels that hivewire interprets (pure).
    link_local: The service label that lets tasks connect to link-local addresses (pure).
    logs: Lines of output, and options that select some of them (pure).
    meta: Version and times of a replicated object (pure).
    network: Overlay networks (pure).
    node: Nodes: machines that are members of the cluster (pure).
    secret_config: Secrets and configs: what the cluster keeps, and gives to tasks as files (pure).
    service: Services: what a user asks to run (pure).
    task: Tasks: attempts at running one replica of a service (pure).
    templates: Placeholders that a task's node fills: the part of Go's templates that Swarm offers
        (pure).
    text: Makes untrusted text safe to print (pure).
    units: Parses and formats durations, sizes and CPU counts (pure).
    user: People and programs that use the API over TCP (pure).
    version: The version of hivewire; a constant, because finding it in the installation costs a
        megabyte.
    volume: Volume bindings, and the mounts and labels that make a task stateful (pure).
"""
