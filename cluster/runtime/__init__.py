"""Runs tasks as containers or host processes, in a network namespace that the caller provides.

Tasks with a registry image run as containers. Tasks with the image `host` or a root directory run
as processes in their own namespaces. Both are supervised by a shim, so they survive a restart of
the daemon. The `shim` package runs in that process; the other modules run in the daemon or in
short-lived helper processes.

Modules:
    archiver: Helper process for `docker cp`: packs or unpacks files in a running task without
        needing tar.
    attachment: The daemon's side of `docker attach`: a client of the console socket of a task's
        shim.
    base: The `Runtime` interface, and the values that it accepts and returns.
    capabilities: The Linux capabilities of a task: Docker's defaults plus a service's changes
        (pure).
    cgroups: Creates and removes the cgroups of tasks, with cgroup v1 or v2, and detects OOM kills.
    container: The task driver for registry images, which runs them as containers with crun.
    devices: Restricts the devices that the processes of a cgroup can open.
    eviction: Evicts a task whose writable layer is using up the disk's space or inodes.
    exec_client: The daemon's side of `docker exec`: the command's streams, terminal and exit code.
    features: Detects the task features that this node supports and reports to the scheduler.
    host_task: Runs tasks that use no container image, without an OCI runtime.
    id_map: Reads which user and group IDs are mapped in the daemon's user namespace.
    launcher: Starts tasks and exec processes by sending requests to a fork server, called the
        zygote.
    logs: Reads the log files that a task's shim writes in the format of `shim.log_format`.
    oci: Builds the OCI runtime configuration (config.json) of a task.
    prepare: Validates a task before it starts, and derives its user, /etc files and shim
        parameters.
    remount: Replaces the API socket that is mounted in a running task after the daemon restarts.
    restart: Resets the directory of an exited task, so that the task can start again.
    seccomp: The allowlist of system calls for tasks, as a compiled seccomp filter and as an OCI
        profile.
    shim: The shim: the process that supervises one task and outlives the daemon.
    stats: Lists the processes of a task and measures their resource usage, from /proc.
    supervised: The production `Runtime`, which runs every container and host task under a shim.
    ulimits: Caps the ulimits of a task at the hard limits that this node can grant.
"""
