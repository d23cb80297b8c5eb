"""Assigns pending tasks to nodes (pure).

A node must pass every filter. Among the nodes that pass, the task goes to the one that spreads its
service best. A task that fits no node stays pending, with a SwarmKit-compatible error in its
status.

`stateful` restricts the choice for tasks with local volumes, and holds back at-most-one tasks.
`slot_history` lists the nodes that a restart prefers and avoids. A node with a condition is used
last, and a node under disk pressure only for tasks whose slot or volumes are already there.

Invariants:
- Only READY nodes receive tasks, and only ACTIVE ones unless the slot is bound to the node.
- The unfinished tasks of a node have different gateway addresses.
- Tasks that can run on a node at the same time have different host-mode ports, and their
  reservations do not exceed the node's resources.

Source: SwarmKit manager/scheduler (filter.go, nodeinfo.go, scheduler.go).

Modules:
    assign: The scheduler's control loop: assigns each pending task or reports why it cannot run
        (pure).
    candidates: Tracks the resources, host ports and gateway addresses in use on each node (pure).
    dry_run: Checks whether tasks would fit on a node, without assigning them (pure).
    filters: The conditions that a node must meet to receive a task (pure).
    ranking: Ranks the nodes for a task and selects the best one that passes the filters (pure).
"""
