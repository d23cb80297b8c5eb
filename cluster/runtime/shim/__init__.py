"""The shim: the process that supervises one task and outlives the daemon.

The daemon starts one `zygote`, which forks a shim (`main`) for each task. The shim starts the task
as a container (`bundle`) or as a process in its own namespaces (`isolation`).

Minimal imports: every module that is imported here adds to the memory of every task, and the
zygote runs without site-packages. This package may therefore import only `cluster.linux` and small
modules of the standard library. It uses `os.path` instead of `pathlib`, plain classes instead of
`dataclasses`, and `marshal` instead of `json`. An import contract in pyproject.toml enforces this.
All imports are at module level, because the zygote disables code loading before it forks.

Compatibility: shims of the previous release keep running after an upgrade. The files in a task's
directory, the console protocol and the `main.KILL_ALL` signal must not change incompatibly.

Modules:
    binds: Sets up a task's volumes, bind mounts and tmpfs mounts in a temporary staging directory.
    bundle: Starts a container: mounts its root file system, then runs crun.
    config: The launch parameters that the daemon sends to a shim, and their encoding.
    console: The shim's side of `docker attach`: sends a task's output to clients and accepts their
        input.
    environment: Provides the files by which programs detect a container and its resource limits.
    exec_process: Runs an exec process: joins the namespaces of a running task and waits for the
        command.
    host_rootfs: Builds the root of a `host` task, which sees the host's programs but not its user
        data.
    isolation: Isolates a forked process and executes the command: namespaces, user, capabilities,
        seccomp.
    layers: Mount helpers that protect directories from a task: overlays, read-only mounts and
        masks.
    log_format: The on-disk format of a task's log: records in two rotating files of bounded size.
    main: The shim's main loop, which runs as PID 1 of a task's PID namespace.
    mount_points: Bind-mounts files and directories into a task's root, creating missing mount
        points.
    mounts: Mounts the root, /proc, /dev, /sys and all other file systems of a host or directory
        task.
    placeholder: Adds a mount point to a bind-mounted host directory without creating a file on the
        host.
    rootfs: Resolves paths and commands inside a task's root file system without entering it.
    secret_mounts: Writes a task's secrets and configs to a tmpfs, from which they are bind-mounted.
    terminal: Creates pseudoterminals in a task's own /dev/pts, where its programs can find them by
        name.
    users: Resolves a task's user and groups from /etc/passwd and /etc/group, which are untrusted
        input.
    zygote: The zygote: a small child of the daemon that forks every shim and exec process.
"""
