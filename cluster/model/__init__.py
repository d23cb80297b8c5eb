"""Immutable values that describe the objects of a cluster, named as in SwarmKit (pure).

Each object consists of a spec, which is the desired state set by the user, and of the state that
the cluster has derived or observed. IP addresses are strings here, so that the values can be
serialized directly; `dataplane` uses `ipaddress` objects.

Field names and enum values are part of the wire and disk formats (see `docs/reference/formats.md`).

Modules:
    access: The service labels that restrict callers and control anti-spoofing (pure).
    acme_certificate: Certificates for HTTPS hostnames that the cluster obtains automatically
        through ACME (pure).
    address_lists: Parses the labels whose value is a list of IP addresses and CIDRs (pure).
    assignment: The state that managers send to a node: its assignment and cluster-wide information
        (pure).
    balance: The service label that selects how connections are distributed among replicas (pure).
    barrier: The interface through which pure code isolates an exception to a single object (pure).
    cluster: The cluster object: settings, certificate authorities, keys and address pools (pure).
    conditions: Node conditions that report low disk space and nearly full kernel tables (pure).
    container: Container settings of a task: mounts, secrets, health check, DNS, logging and limits
        (pure).
    errors: The errors with which the cluster rejects a request (pure).
    finding: Results of the host and connectivity checks of `hivewire doctor` (pure).
    floating: Floating addresses: IP addresses that one node holds at a time (pure).
    generic_resources: Generic resources: countable things, such as GPUs, that nodes offer and tasks
        reserve (pure).
    guest: Attachments: standalone tasks that put a guest on a network instead of running a process
        (pure).
    health: The health status of a task, as determined by its health check (pure).
    host_port: Joins and splits `host:port` strings, in which an IPv6 address has brackets (pure).
    http_routing: Parses the hostnames, paths and routing options in a service's `hivewire.https`
        labels (pure).
    https: Parses a service's HTTPS settings from its `hivewire.https` labels (pure).
    ids: Object IDs: 25 base36 characters as in Docker Swarm, so that prefix matching works (pure).
    labels: The catalog of `hivewire.*` labels, and the parsers of the duration labels (pure).
    link_local: The service label that lets tasks connect to link-local addresses (pure).
    local_image: The cluster's records of local images, which were loaded and are in no registry
        (pure).
    logs: Output streams of a task, and the options for reading its logs (pure).
    meta: The version and timestamps of a replicated object (pure).
    network: Overlay networks and their specs (pure).
    node: Nodes: the hosts that are members of the cluster (pure).
    port_access: Parses the restrictions of published ports from a service's `hivewire.port.*`
        labels (pure).
    port_labels: Names the `hivewire.port.*` labels, and derives them from host addresses (pure).
    secret_config: Secrets and configs: data that the cluster stores and mounts into tasks as files
        (pure).
    service: Services, their specs and the state of their updates (pure).
    sharing: The rules under which several services share an HTTPS hostname (pure).
    standalone: The settings and process state that only standalone containers (`docker run`) have
        (pure).
    task: Tasks: single attempts to run one replica of a service (pure).
    templates: Expands the subset of Go templates that Docker Swarm supports in service specs
        (pure).
    text: Makes untrusted text safe to print (pure).
    units: Parses and formats durations, sizes and CPU counts (pure).
    user: Users that access the API over TCP with a client certificate (pure).
    version: The version of hivewire, as a constant to avoid loading `importlib.metadata` at
        startup.
    volume: Volume bindings, and the mounts and labels that make a task stateful (pure).
"""
