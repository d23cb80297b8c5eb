"""Engine API routes that concern one node: containers, images, volumes and events.

Modules:
    archives: `docker cp`: files into and out of the running containers of this node, as tar
        streams.
    attach: `docker attach`: what a container writes, and types for its terminal or open input.
    container_create: `docker run`: containers of this node that no service asked for.
    container_events: Compares what a node runs with what it ran, and returns Docker's events of
        containers (pure).
    containers: `/containers`: the tasks of this node as Docker's clients see containers.
    disk_usage: `/system/df`: what images and volumes take of this node's disk.
    event_diff: Compares two snapshots and returns Docker's swarm events (pure).
    events: `/events`: what happens in the cluster, as a stream of JSON objects.
    execs: `docker exec`: further commands in the containers of this node.
    hijack: Connections that stop being HTTP: a client's keyboard and screen for a program in a
        container.
    images: `/images`: what tasks of this node were made of; each node has its own, or one store
        with others.
    port_forward: Connects a client to a TCP port of a container of this node, published or not.
    pulls: `/images/create`: `docker pull`, for images that are wanted here before a task is.
    stats: `/containers/{id}/top` and `/stats`: what runs in a container, and what it uses.
    system: `_ping`, `version` and `info`.
    unsupported: Answers for parts of a Docker engine that hivewire lacks: empty lists and clean
        refusals.
    volumes: `/volumes`: where tasks of this node keep what outlives them; each node has its own.
"""
