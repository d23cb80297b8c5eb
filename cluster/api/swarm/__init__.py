"""Engine API routes for swarm objects: services, tasks, nodes, networks, secrets and configs."""
