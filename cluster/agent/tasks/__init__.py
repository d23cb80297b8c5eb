"""Runs the tasks of one node: state machine, health checks and restarts.

Modules:
    container_control: The operations on this node's tasks that the Engine API performs without the
        managers.
    container_restart: Decides whether and when a standalone container's restart policy starts it
        again (pure).
    container_runner: Runs a standalone container with Docker's semantics, which differ from those
        of a replica.
    files: Builds the files that a task mounts from its secrets and configs (pure).
    guest_machine: Decides the status of an attachment from the state of its sandbox and its guest
        (pure).
    guest_runner: Reports the status of one attachment, as `guest_machine` decides it.
    health: Evaluates health check results as Docker does, and schedules the next check (pure).
    health_monitor: Runs a task's health checks periodically, and evaluates the results with
        `health`.
    local_restart: Decides whether and when a node restarts a task in place, without a manager
        (pure).
    local_task: The node-local state of one task, and the dependencies that all task runners share.
    overlap: Decides whether a task must wait for a previous instance on its node to stop (pure).
    run_spec: Translates a task into the `RunSpec` that the runtime starts (pure).
    runner: Runs one task through its lifecycle by performing the steps that `state_machine`
        selects.
    stack_start: Delays the first tasks of a stack's new services until the rest of the stack exists
        (pure).
    state_machine: Decides the next step in a task's lifecycle on its node (pure).
    table: Tracks this node's tasks, with their networks and services, until they are fully removed.
"""
