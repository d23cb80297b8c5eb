"""The subset of the Docker Engine API that the Docker and hivewire clients use.

The node starts it with `server.serve(backend, socket_path)`. A handler that changes the cluster
parses the untrusted request, reads a fresh snapshot, validates the request against it, and proposes
changes. All validation happens in this package, once. Code behind it trusts the resulting types.

Modules:
    admin: Administrative routes under `/hivewire`, and `/metrics`.
    backend: The interfaces through which the API reaches its node.
    dashboard: The web dashboard, and the tables of cluster status that it and `hivewire top`
        display.
    diagnose: `hivewire network diagnose`: finds the reason why one task cannot reach a destination.
    docker_json: Converts between the Docker Engine API's JSON and the cluster model (pure).
    engine: Engine API routes that concern one node: containers, images, volumes and events.
    http: HTTP support for all routes: requests, errors, filters, streaming and forwarding.
    local_images: Resolves the names of local images, and serves images to other nodes.
    node_proxy: Proxies API requests from a manager to the node that can handle them.
    server: The API server: listeners, route registration, version checks and error responses.
    swarm: Engine API routes for swarm objects: services, tasks, nodes, networks, secrets and
        configs.
    tcp_port: Serves the API on a manager's TCP port to users who authenticate with a client
        certificate.
"""
