"""Assigns pending tasks to nodes (pure).

A node must pass every filter. Among the nodes that pass, the task goes to the one that spreads its
service best. A task that fits no node stays pending, with a SwarmKit-compatible error in its
status.

Further rules:
- A task with a local volume goes to the node that stores the volume. A task that must never run
  twice at once waits until the previous one has stopped (see `stateful`).
- A restarted task prefers its previous node, and avoids nodes where it failed (see `slot_history`).
- A node that reports a resource shortage is used last. If it is low on disk space, it receives only
  replicas that ran there before or whose volumes it stores.

Invariants:
- Only READY nodes receive tasks. A paused or drained node receives only replicas whose volumes it
  stores.
- The unfinished tasks of a node have different addresses in the node's local gateway subnet.
- Tasks that can run on a node at the same time have different host-mode ports, and their
  reservations do not exceed the node's resources.

Source: SwarmKit manager/scheduler (filter.go, nodeinfo.go, scheduler.go).
"""
