"""The web dashboard and its read model, which `hivewire top` also displays.

    snapshot (on a worker: worker_snapshot) ──► state ──┐
    each node: sampling ──► reports ──► collector ──► merge ──► overview, detail ──► routes (SSE)
    events and failed tasks ──► timeline ───────────────┘

Invariant: all work runs within an open request, so nothing is computed or measured while there are
no viewers.

`page/` contains the TypeScript source, and `static/` the files that `make ui` builds from it.

Modules:
    actions: The few changes that the page can make, if the daemon runs with `--ui-actions`.
    collector: Follows the reports of all nodes that this one can ask: on a worker, only its own.
    detail: The live tables of one service: each node's balancer, the replicas' health, and their
        logs.
    merge: Merges the nodes' reports into rows (pure).
    overview: The live tables of the cluster, computed once for all viewers.
    reports: What a node reports of itself while somebody watches: one line of JSON at a time
        (pure).
    routes: `/hivewire/ui/`: the page's files, streams and actions; `/hivewire/report`: this node's
        reports.
    rows: The tables that the page and `hivewire top` get, and their differences (pure).
    sampling: Measures this node for as long as a report is being read.
    state: Turns a snapshot into rows, and decides what is wrong with each (pure).
    timeline: Turns the daemon's events and the failed tasks into the rows of one timeline (pure).
    worker_snapshot: Puts what a worker knows into the shape of a snapshot, so one read model serves
        both (pure).
"""
