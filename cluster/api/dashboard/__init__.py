"""The web dashboard, and the tables of cluster status that it and `hivewire top` display.

The tables have three sources. `state` converts the cluster state to rows; a worker gets that state
from `worker_snapshot`. `sampling` measures each node's load and traffic, and `collector` and
`merge` combine these measurements. `timeline` lists events and failed tasks. `overview` and
`detail` assemble the tables, and `routes` streams them as server-sent events.

Invariant: all work runs within an open request, so nothing is computed or measured while there are
no viewers.

`page/` contains the TypeScript source, and `static/` the files that `make ui` builds from it.

Modules:
    actions: The changes that the dashboard can make if the daemon runs with `--ui-actions`.
    collector: Collects the measurements that nodes stream for the dashboard.
    detail: The live tables of one service: load balancer backends, replica health and logs.
    ingress: The dashboard's rows for the ingress settings and the floating addresses (pure).
    merge: Merges the reports of several nodes into table rows (pure).
    overview: The dashboard's live tables for the whole cluster, computed once for all viewers.
    reports: The reports that a node streams, as JSON lines, while the dashboard has a viewer
        (pure).
    routes: The dashboard's routes under `/hivewire/ui/`, and the node reports at
        `/hivewire/report`.
    rows: The row types of the tables that the dashboard and `hivewire top` receive (pure).
    sampling: Measures this node's load, traffic and services for the dashboard.
    state: Converts the cluster state to dashboard rows, and diagnoses each object's problems
        (pure).
    timeline: Converts daemon events and failed tasks to the rows of the dashboard's timeline
        (pure).
    worker_snapshot: Builds a partial cluster state from a worker's local data, for its dashboard
        (pure).
"""
