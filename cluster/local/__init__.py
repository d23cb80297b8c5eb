"""A cluster of several nodes on one machine: every node a real daemon in its own network namespace.

`hivewire local up` starts one supervisor in new network, mount and PID namespaces (and, without
root, in a new user namespace). It is process 1 of them, makes a bridge and one network namespace
per node, and starts the daemons. When it ends, the kernel ends everything in it: nothing can be
left behind. A forwarder outside listens on one 127.0.x.y address per node and gets connections
made inside through the supervisor, as open sockets.

Modules:
    bootstrap: A local cluster through its daemons' API: forms it, and follows its published ports.
    control: The supervisor's socket: one JSON request a connection, one JSON answer, perhaps with a
        socket.
    daemons: The daemons of a local cluster and what they run in, as its process 1 sees them.
    forward: The forwarder of a local cluster: published ports on one 127.0.x.y address per node.
    host_network: Reserves one of the host's 127.0.x.0/24 networks for a local cluster.
    layout: Names, addresses and paths of a local cluster (pure but for reading and writing its
        file).
    lifecycle: Starting and ending a local cluster, from outside its namespaces.
    preflight: Checks that this machine can run a local cluster, before anything is created.
    smoke_test: The trial of a new local cluster: one task, reached through a published port of
        every node.
    supervisor: Process 1 of a local cluster's namespaces: starts all that is in them, and answers
        for it.
    whoami: A small web service: answers with its task's name and the client's address, as JSON.
"""
