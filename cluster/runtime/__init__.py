"""Runs tasks. A runtime starts single attempts, in a network namespace that it is given.

Images of registries run as containers, programs of the node as processes in namespaces of their
own; both below the same supervisor. The modules marked (lean) run in the small
processes that stay beside each task, and import as little as they can.

Modules:
    archiver: packs and unpacks files inside a running task
    attachment: the daemon's side of a console
    base: what every runtime must do
    binds: volumes, directories of the machine and memory (lean)
    bundle: starts a container below its supervisor (lean)
    capabilities: what the root of a task may do
    cgroups: the cgroups of tasks: version 2, version 1, or none
    commands: further commands in running tasks
    console: those who are attached to a task (lean)
    container: tasks from images, as containers
    devices: the device allowlist, for cgroup v1 and v2
    entry: enters a running task for a further command (lean)
    environment: the cgroup view, /.dockerenv and /etc/mtab of a container
    eviction: stops the task whose writable layer fills the disk
    features: what the runtime can do on this machine
    files: secrets and configs in memory (lean)
    framing: a task's output on disk (lean)
    id_map: which users there are here
    isolation: from a forked process to the task's command (lean)
    launch: what a supervisor is told about its task (lean)
    launcher: the daemon's side of the zygote
    layers: directories that a task sees and cannot change (lean)
    logs: reads the output that a supervisor keeps
    machine: what a task of image `host` sees of its machine (lean)
    memory: a runtime without processes, for tests and the simulator
    mount_points: mounts in a root that may lack a place for it (lean)
    mounts: what a task sees of the file system (lean)
    oci: the configuration of a container
    prepare: what can be said of a task before it starts
    process: tasks as processes of this machine
    processes: the processes of a task, and what they use
    remount: the API's socket in tasks that are older than their daemon
    restart: resets an ended task, so that it can start again
    rootfs: paths and programs inside a task's root file system (lean)
    seccomp: the system calls that a task may make
    supervised: the runtime of every node: tasks below supervisors
    supervisor: pid 1 of a task's namespace, which outlives the daemon (lean)
    terminal: terminals in the /dev/pts of a task (lean)
    ulimits: limits of a container's processes, as far as they can be had
    users: resolves users and groups from a task's untrusted files (lean)
    zygote: forks the supervisors (lean)
"""
