"""Real applications on clusters with default timers; run by `make applications`.

Modules:
    database: a PostgreSQL stack with writers, and the checks of its invariants
    images: container images built from Debian's packages
    lab: nodes with their own disk and image store, and fault injection for them
    load: HTTP clients that record failed requests
"""
