"""Engine API routes that concern one node: containers, images, volumes and events.

Modules:
    archives: The `docker cp` routes, which copy files to and from running containers as tar
        streams.
    attach: The `docker attach` routes, which connect a client to a container's standard streams.
    attachments: The routes of `hivewire network attach`, `detach` and `attachments`, on managers
        and workers.
    containers: The routes of this node's containers: their lifecycle, networks, filters and events.
    disk_usage: The `/system/df` route, which reports the disk usage of this node's images and
        volumes.
    event_diff: Derives Docker's swarm events from two snapshots (pure).
    events: The `/events` route, which streams cluster and local events as JSON objects.
    execs: The `docker exec` routes, which run additional processes in this node's containers.
    hijack: Hijacked HTTP connections, which carry the standard streams of a container or exec
        process.
    image_transfers: The routes of `docker load`, `save` and `push`, and the incremental upload of
        hivewire's CLI.
    images: The `/images` routes, which manage this node's image store.
    port_forward: Forwards a client's connection to any TCP port of a local container.
    progress: Streams the progress of a pull, push or load as Docker's JSON messages.
    pulls: The `/images/create` route, which implements `docker pull`.
    stats: The `docker top` and `docker stats` routes: a container's processes and resource usage.
    system: The `/_ping`, `/version` and `/info` routes.
    unsupported: Empty lists and explicit errors for Docker Engine features that hivewire does not
        have.
    volumes: The `/volumes` routes, which manage the volumes stored on this node.
"""
