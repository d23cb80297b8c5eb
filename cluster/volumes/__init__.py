"""The volumes of one node, and the preparation of its tasks' mounts.

The API uses `store.VolumeStore` for `docker volume`. The runtime calls `mounts.TaskMounts.prepare`,
which prepares the sources of a task's mounts and returns them in mount order.
"""
