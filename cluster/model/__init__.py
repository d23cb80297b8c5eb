"""The objects of a cluster as plain immutable values, named after SwarmKit's nomenclature (pure).

Each object is a Spec (the user's wish) and what became of it. Addresses are text here, so that the
values travel and persist as they are; `dataplane` has them as numbers.

Modules:
    assignment: what a node is told
    barrier: lets pure code isolate failures per object
    cluster: the cluster's settings, trust and keys
    conditions: shortages of disk space and kernel tables that a node reports
    container: mounts, secrets, health checks and limits of a task
    duration: parses Go durations
    errors: what can be wrong with a request
    file: secrets and configs
    finding: what `hivewire doctor` finds out
    health: what health checks tell of a task
    https: a service's names on the web
    ids: identifiers
    labels: the service labels that hivewire interprets
    link_local: the service label that opens link-local addresses
    logs: output of tasks
    meta: version and times of an object
    network: overlay networks
    node: members of the cluster
    service: what a user asks to run
    task: attempts at running one replica
    templates: placeholders that a task's node fills
    text: makes untrusted text safe to print
    user: people and programs that use the API over TCP
    version: the version of hivewire
    volume: volume bindings, and the mounts and labels that make a task stateful
    web_certificate: certificates that the cluster orders for names on the web
"""
