"""Runs tasks. A runtime starts single attempts, in a network namespace that it is given.

Images of registries run as containers, programs of the node as processes in namespaces of their
own; both below the same supervisor. The modules marked (lean) run in the small
processes that stay beside each task, and import as little as they can.

Modules:
    archiver: Packs or unpacks files inside a running task, whose image need not have tar.
    attachment: The daemon's side of a task's console: one client that sees its output and types its
        input.
    base: The interface of every task runtime (process, memory; later containers).
    capabilities: What the root of a task may do: Docker's default capabilities, and a service's
        changes (pure).
    cgroups: The cgroups of tasks: version 2, version 1, or none.
    container: Tasks from images, run as containers by crun.
    devices: Restricts the devices that the processes of a cgroup can open.
    eviction: Evicts the task whose writable layer fills the disk, by bytes or by inodes.
    exec_client: The daemon's side of a further command in a task: its streams, its terminal and its
        end.
    features: What tasks can ask for on this machine: nodes report it, the scheduler reads it.
    host_task: Tasks as processes of this machine, confined by namespaces: image `host` and root
        directories.
    id_map: Which users this process's user namespace has: all of the machine's, or few of them.
    launcher: The daemon's side of the zygote: starts it, sends it tasks, and reads how their start
        went.
    logs: Reads the output that a task's supervisor keeps (layout:
        `cluster.runtime.shim.log_format`).
    oci: Builds the OCI configuration of a task: the only definition of its process settings.
    prepare: Checks whether a task can run, and what it will see, before it starts.
    remount: Puts the node's API socket again where a running task mounts it.
    restart: Resets the directory of an ended task, so that the task can start again.
    seccomp: Compiles the list of system calls that a task may make into a seccomp filter.
    shim: The shim: the process that supervises one task and outlives the daemon.
    stats: The processes of a task, and what they use, as the kernel tells in /proc.
    supervised: Runs tasks below supervisors, as processes or containers: the runtime of every node.
    ulimits: Limits of a container's processes, as far as this machine lets us set them.
"""
