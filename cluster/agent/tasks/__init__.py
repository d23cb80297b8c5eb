"""Runs the tasks of one node: state machine, health checks and restarts.

Modules:
    files: Makes the files of a task from its secrets and configs (pure).
    health: Judges health checks as Docker does, and says when the next one is due (pure).
    health_monitor: Runs a task's health checks, as long as it runs: the shell of `health`.
    local_restart: Decides whether and when a node restarts a task in place, without a manager
        (pure).
    local_task: What is known here of one task, and what all tasks of a node share.
    overlap: Decides whether an at-most-one task must wait for another process on its node (pure).
    run_spec: Translates a task into what the runtime starts (pure).
    runner: Takes one task through its life: the shell around `task_machine`.
    stack_start: Delays the first tasks of a stack's new services until the rest of the stack exists
        (pure).
    state_machine: Decides the next single step of one task's life on its node (pure).
    table: Keeps the tasks of this node and their networks until nothing is left of them.
"""
