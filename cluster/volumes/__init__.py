"""The volumes of one node, and the preparation of its tasks' mounts.

The API uses `store.VolumeStore` for `docker volume`. The runtime calls `mounts.TaskMounts.prepare`,
which prepares the sources of a task's mounts and returns them in mount order.

Modules:
    archive: Packs, unpacks and hashes a whole volume, as a helper process that is confined to it.
    catalog: Stores the volumes of a node and their use by tasks: one JSON file and a directory per
        volume.
    commands: Runs slow external commands, such as mounts and copies, with a timeout.
    copier: Helper process that initializes a new volume with the image's files at the mount target.
    driver: Validates volume names and the options of the `local` volume driver (pure).
    mounts: Prepares the volumes, bind mounts and tmpfs mounts of tasks.
    path_aliases: Finds all paths through which mounts expose the same directory (pure).
    plan: Orders the mounts of a task and computes their options (pure).
    store: The asynchronous interface to a node's volumes, built on `catalog`.
"""
