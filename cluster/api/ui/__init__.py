"""The live page and its read model, which `hivewire top` shows too (`docs/ui.md`).

    snapshot (on a worker: worker_snapshot) ──► state ──┐
    each node: sampling ──► reports ──► collector ──► merge ──► overview, detail ──► routes (SSE)
    events and failed tasks ──► timeline ───────────────┘

Invariant: all work belongs to an open request. Nothing runs or is read while nobody watches.

`page/` has the page's TypeScript, `static/` what `make ui` builds from it.

Modules:
    actions: scale, roll back, restart, drain and activate
    collector: follows the reports of all nodes
    detail: the live tables of one service
    merge: the nodes' reports as rows
    overview: the live tables of the cluster, shared by all viewers
    reports: what a node reports of itself
    routes: `/hivewire/ui/`, the page's files, streams and actions
    rows: the tables that clients get, and their differences
    sampling: measures this node for its reports
    state: a snapshot as rows, with what is wrong
    timeline: events and failed tasks as rows
    worker_snapshot: what a worker knows, in the shape of a snapshot
"""
