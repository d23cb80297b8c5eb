"""Linux system calls, and safe handling of untrusted files and directory trees.

Modules:
    atomic_file: Atomically replaces small files that only their owner may read.
    confinement: Confines the helper processes that work inside the root of an image or a task.
    default_paths: Default locations of a node's files, shared by the daemon and its clients.
    file_tree: Walks, measures and removes directory trees that an image or a task controls.
    free_space: Keeps images from filling the disk when they are pulled, unpacked or copied into
        volumes.
    image_xattrs: The extended attributes that an image may set on a node's files.
    syscalls: ctypes wrappers for Linux system calls that Python 3.11, or some builds of it, lack.
    tar_stream: Packs and unpacks the tar streams of `docker cp`, in both the client and the daemon.
    user_namespace: Detects the user namespace mappings and the ports that an unprivileged user can
        use.
"""
