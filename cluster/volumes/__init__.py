"""Volumes of one node, and what its tasks mount.

Driven by the API (`docker volume`) and by the runtimes: `Mounts.prepare` makes everything ready
that a task mounts, and says in which order it is to be mounted.

Modules:
    archive: packs, unpacks and hashes a volume for a move (a confined process)
    catalogue: which volumes there are, and which tasks use them
    commands: runs mount(8) and the like
    copier: copies what an image has at a mount point (lean; a process of its own)
    driver: names and options of volumes (pure)
    mounts: makes a task's mounts ready
    plan: a task's mounts in their order (pure)
    private: all paths by which a directory is reached (pure)
    store: volumes, for the API and for tasks
"""
