"""`hivewire network diagnose`: finds the reason why one task cannot reach a destination.

A manager resolves both ends from the cluster state (`case`), has their nodes probe from inside the
tasks' network namespaces (`probes`), and compares the results with the state (`steps`).

Modules:
    case: Resolves the source and the destination of a diagnosis from the cluster state (pure).
    evidence: The observations of a diagnosis, and the facts that several of its steps derive
        (pure).
    messages: The JSON bodies of a diagnosis: the probes that a manager requests, and its report
        (pure).
    path_steps: The steps that follow a packet: tunnel, path MTU, listener and connection (pure).
    probes: Runs DNS, ping and connection probes inside a task's network namespace.
    routes: The routes of a diagnosis: one that a manager serves to users, and one that runs probes.
    steps: Compares probe results with the cluster state, in the order of a connection's path
        (pure).
"""
