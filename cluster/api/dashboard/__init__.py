"""The web dashboard and its read model, which `hivewire top` also displays.

    snapshot (on a worker: worker_snapshot) ──► state ──┐
    each node: sampling ──► reports ──► collector ──► merge ──► overview, detail ──► routes (SSE)
    events and failed tasks ──► timeline ───────────────┘

Invariant: all work runs within an open request, so nothing is computed or measured while there are
no viewers.

`page/` contains the TypeScript source, and `static/` the files that `make ui` builds from it.

Modules:
    actions: The changes that the dashboard can make if the daemon runs with `--ui-actions`.
    collector: Collects the report streams of all nodes on a manager, or the local one on a worker.
    detail: The live tables of one service: load balancer backends, replica health and logs.
    merge: Merges the reports of several nodes into table rows (pure).
    overview: The live tables of the cluster, computed once for all viewers.
    reports: The reports that a node streams, as JSON lines, while the dashboard has a viewer
        (pure).
    routes: The dashboard's routes under `/hivewire/ui/`, and the node reports at
        `/hivewire/report`.
    rows: The row types of the tables that the dashboard and `hivewire top` receive (pure).
    sampling: Measures this node while a client is reading its reports.
    state: Converts a snapshot to table rows, and diagnoses the problems of each object (pure).
    timeline: Converts daemon events and failed tasks to the rows of the timeline (pure).
    worker_snapshot: Builds a snapshot from a worker's local state, so that workers can use the read
        model (pure).
"""
