"""The Docker Engine API subset, for Docker's own clients and ours.

Driven by the node: `server.serve(backend, socket)`. A handler reads the
request (untrusted), asks for a fresh snapshot, checks the wish against it, proposes changes. All
validation happens here, once; what is behind trusts the types.

Modules:
    access: what an administrator and a read-only user may call
    agent_view: what a node knows without asking a manager
    archives: `docker cp`
    attachments: `docker attach`, what a container writes and reads
    backend: what the API needs of its node
    backups: `/hivewire/backup`, all of a cluster in one file, and back
    capability_warnings: what a part of the cluster cannot fulfil of a service's wishes
    challenges: `/hivewire/challenges`, nonces that prove which node a machine is
    container_events: what happened to the containers of this node
    containers: the tasks of this node, as containers
    disk_usage: `/system/df`, what images and volumes take of this node's disk
    docker_json: Docker's JSON <-> the model's values
    doctor: `/hivewire/doctor`, what is wrong with this node
    errors: errors -> HTTP status and Docker's words
    event_diff: what happened between two snapshots
    events: `/events`
    exchange: one request and its answer
    execs: further commands in containers
    exposition: numbers as Prometheus reads them
    file_versions: new data for secrets and configs in use, and the way back
    files: secrets and configs
    filters: the `filters` query parameter
    follow: what a service's tasks go on writing, later ones too
    forwarding: what workers ask of managers, for tasks that have the engine's socket
    gossip: `/hivewire/gossip`, what this node knows of the others
    hijack: connections that become a program's keyboard and screen
    https_commit: serializes changes that could create HTTPS conflicts
    images: `/images` of this node
    key_pairs: secrets with key and certificate
    logs: what tasks wrote
    lookup: finding an object by id, name or prefix
    metrics: `/metrics`
    networks: overlay networks
    node_client: one HTTP exchange with the API of another node
    node_proxy: managers pass requests on to the node that can answer them
    nodes: members of the cluster
    patterns: regular expressions of clients, matched in linear time
    port_forward: a client's connection to a port of a container
    processes: what runs in a container, and what it uses
    pulls: `/images/create`, images that clients want here before a task does
    rebalance: spreads a service's replicas evenly
    registries: `/distribution`, `/auth`: what this node asks registries for clients
    runs: `docker run`, containers that no service asked for
    server: routes, versions, headers
    services: what users ask to run
    shutdown: prepares this node for the shutdown of its machine
    streaming: answers that go on
    swarm: making, joining, leaving and changing the cluster
    system: `_ping`, `version`, `info`
    tasks: attempts at running replicas
    tcp_port: the API over TCP, with mutual TLS
    tls_info: what clients are shown of the CA certificate
    tls_keys: rotates the private keys of HTTPS sites, and checks which nodes hold them
    traefik: warns about labels with which updates lose requests
    ui: the live page and its read model
    unsupported: what a Docker engine has and hivewire has not
    users: `/hivewire/users`, who may use that
    volume_bindings: `/hivewire/volume-bindings`, and checks that protect stateful services
    volume_moves: `/hivewire/volume-moves`, a manager relays volumes between nodes
    volume_peer: its client for the source and the target
    volume_transfers: exports and imports the volumes of this node
    volumes: `/volumes` of this node
    web_names: a service's names on the web, checked against the others
"""
