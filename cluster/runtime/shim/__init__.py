"""The shim: the process that supervises one task and outlives the daemon.

Modules:
    binds: Mounts what a task asks for: volumes, directories of the machine, memory.
    bundle: Starts a container: mounts its file system, then runs crun. Lean: see `config`.
    config: A task's launch parameters for its supervisor, and their encoding on the launcher's
        socket.
    console: Those who are attached to a task: they see what it writes, and type what it reads.
        Lean.
    environment: Provides the files by which programs detect a container and its resource limits.
    exec_process: A further command in a running task: enters its namespaces, and waits for the
        command's end.
    host_rootfs: Shows a task of image `host` the machine's programs, and hides people's files.
    isolation: From a forked process to the task's command: namespaces, user, capabilities, exec.
    layers: Directories that a task sees and cannot change: behind a layer of its own, or read-only.
    log_format: A task's output on disk: records in two files of bounded size.
    main: The supervisor of one task: pid 1 of its pid namespace, which outlives the daemon.
    mount_points: Mounts files and directories in a task's root, and makes what they are mounted on
        if it lacks it.
    mounts: Mounts a task's file systems: its root, /proc, /dev, /sys, and single files.
    rootfs: Paths and programs inside a task's root file system, seen from outside of it.
    secret_mounts: Puts a task's secrets and configs on a file system in memory, from where they are
        bound.
    terminal: Terminals of tasks: they are in the /dev/pts of the task, so that its programs find
        them. Lean.
    users: Resolves a task's user and groups from /etc/passwd and /etc/group, which are untrusted
        input.
    zygote: The zygote: a small process of the daemon's that forks the supervisor of each task.
"""
