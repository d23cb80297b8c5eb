"""The routes of this node's containers: their lifecycle, networks, filters and events.

Modules:
    changes: The routes that start, restart, rename and update this node's containers.
    create: The `docker run` routes, which create and prune standalone containers.
    events: Reports the events of this node's containers with Docker's attributes.
    filters: Evaluates the filters of `docker ps` (pure).
    networks: The routes of `network connect` and `disconnect`, for this node's standalone
        containers.
    routes: The `/containers` routes, which present this node's tasks as Docker containers.
"""
