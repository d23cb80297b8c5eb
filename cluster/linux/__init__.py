"""Linux system calls, and safe handling of untrusted files and directory trees.

Modules:
    atomic_file: Small files that nobody else may read, replaced as a whole.
    confinement: Confines the helper processes that work inside the root of an image or a task.
    default_paths: Default locations of a node's files, shared by the daemon and its clients.
    file_tree: Walks, measures and removes directory trees that an image or a task controls.
    free_space: Keeps images from filling the disk when they are pulled, unpacked or copied into
        volumes.
    image_xattrs: The extended attributes that an image may set on a node's files.
    syscalls: The Linux calls that Python 3.11, or some builds of Python, lack; through the C
        library.
    tar_stream: Packs and unpacks the tar streams of `cp`, on both of its ends.
    user_namespace: What an ordinary user may do on this machine.
"""
