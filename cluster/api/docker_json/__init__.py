"""Converts between the Docker Engine API's JSON and the cluster model (pure).

Clients send anything that Go's JSON decoder accepts: keys in upper or lower case, null for absent
values, and unknown keys. `canonical` normalizes a body once, and the `read_*` functions then
validate every value that the model stores. The `*_view` functions build responses.

Invariants: for any JSON input, a `read_*` function raises only `InvalidArgumentError` or
`UnimplementedError` (or `ForbiddenError` for a reserved name). A client can send the output of a
`*_view` function back as an update request.

Modules:
    attachment: Parses and renders the JSON of attachments, an extension in the style of Docker's
        API (pure).
    canonical: Normalizes the keys of a request body and reports unknown keys (pure).
    cluster: Converts swarm settings, init and join requests, and the swarm section of `/info`
        (pure).
    container: Renders a node's tasks as containers in Docker's JSON (pure).
    container_options: Converts container options such as capabilities, ulimits, sysctls and groups
        (pure).
    container_spec: Parses Docker's ContainerSpec into a `TaskSpec` (pure).
    exec_spec: Parses `docker exec` requests into the runtime's `ExecSpec` (pure).
    fields: Provides typed, validated access to a JSON object that `canonical` has normalized
        (pure).
    file_reference: Converts a service's references to secrets and configs to and from Docker's JSON
        (pure).
    forced_init: Rejects the options of `swarm init --force-new-cluster` that would have no effect
        (pure).
    formats: Parses and formats timestamps, names and signals in the Engine API's notation (pure).
    generic_resources: Converts generic resources to and from Docker's `GenericResources` lists
        (pure).
    health: Converts health checks and their results to and from Docker's JSON (pure).
    ignored_settings: Warns about settings that Docker defines and hivewire accepts, but that have
        no effect (pure).
    image: Renders a node's images in Docker's JSON (pure).
    local_network: Renders the parts of `network inspect` that a node knows without a manager
        (pure).
    log_driver: Parses Docker's `LogDriver` object (pure).
    mounts: Converts the `Mounts` of a ContainerSpec to and from the model (pure).
    network: Converts overlay networks to and from Docker's JSON (pure).
    node: Converts nodes to and from Docker's JSON (pure).
    node_network: Converts a task's DNS and hosts options, and the predefined node-local networks
        (pure).
    request_keys: The JSON keys that each Engine API request body may contain, as nested trees
        (pure).
    run: The settings of `docker run`, as clients send them and as `docker inspect` returns them.
    secret_config: Converts secrets and configs to and from Docker's JSON (pure).
    service_defaults: Adds the defaults that Swarm stores in a service spec to its JSON (pure).
    service_spec: Parses Docker's ServiceSpec JSON into a `ServiceSpec` (pure).
    service_view: Renders services and their task specs in Docker's JSON (pure).
    socket_warnings: Warns about tasks that expect the Docker socket but cannot use it (pure).
    task: Renders tasks in Docker's JSON (pure).
    updates: Converts the update settings and update status of services to and from Docker's JSON
        (pure).
"""
