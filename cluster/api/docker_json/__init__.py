"""Docker's JSON <-> the model's values (pure).

Clients send what Go's decoder would take: keys in any case, nulls for absent values, unknown keys.
`canonical` brings that in order once; the readers then check every value that the model keeps.

Invariants: a reader raises nothing but `Invalid` or `Unimplemented` whatever JSON it is given, and
what a view returns can be sent back as an update.

Modules:
    canonical: Normalizes the keys of a request body and reports unknown keys (pure).
    cluster: The swarm's settings, init and join requests, and what `info` says of them (pure).
    container: Tasks as the containers that they are on their node -> Docker's JSON (pure).
    container_options: What few containers ask for: capabilities, limits of the kernel's, groups
        (pure).
    container_spec: What a user asks a container, or process, to be: ContainerSpec -> TaskSpec
        (pure).
    exec_spec: `docker exec` <-> what a runtime executes (pure).
    fields: Typed, checked reading of one JSON object whose keys `canonical` has put in order
        (pure).
    file_reference: What a service says of the secrets and configs that its tasks read <-> Docker's
        JSON (pure).
    formats: Times, durations, names and signals as Docker writes them (pure).
    health: Health checks <-> Docker's JSON (pure).
    image: Images of a node -> Docker's JSON (pure).
    log_driver: How a task's output is kept: Docker's `LogDriver` -> the model's (pure).
    mounts: Docker's `Mounts` of a container <-> the model's (pure).
    network: Overlay networks <-> Docker's JSON (pure).
    node: Nodes <-> Docker's JSON (pure).
    node_network: Network options of one task, and the networks that every node has by itself
        (pure).
    request_keys: The keys that each Engine API request body may contain, by position (pure).
    run_spec: `docker run` -> TaskSpec (pure).
    secret_config: Secrets and configs <-> Docker's JSON (pure).
    service_spec: What a user asks to run -> ServiceSpec (pure).
    service_view: Services and their task specs -> Docker's JSON (pure).
    task: Tasks -> Docker's JSON (pure).
    updates: How services are updated, and how far an update is <-> Docker's JSON (pure).
"""
