"""Volumes of one node, and what its tasks mount.

Driven by the API (`docker volume`) and by the runtimes: `Mounts.prepare` makes everything ready
that a task mounts, and says in which order it is to be mounted.

Modules:
    archive: Packs, unpacks and hashes a whole volume, as a helper process that is confined to it.
    catalog: Which volumes a node has, and which tasks use them: one file, and a directory for each
        volume.
    commands: Runs a program of the machine to its end, for what may take long: mounts, copies.
    copier: Copies an image's files at a mount point into a new volume, as a confined helper
        process.
    driver: What the volume driver `local` takes: names, and options as `docker volume create -o`
        (pure).
    mounts: Makes ready what a task mounts: volumes, directories of the machine, memory.
    path_aliases: All paths by which a directory is reached, for mounts give it several (pure).
    plan: A task's mounts in the order in which they are made (pure).
    store: The volumes of a node, for its API and its tasks; the shell around `catalogue`.
"""
