"""Runs a multi-node cluster on one host, with each daemon in its own network namespace.

`hivewire local up` starts a supervisor process as PID 1 of new network, mount and PID namespaces,
plus a user namespace when rootless. The supervisor creates a bridge and one network namespace per
node, and starts the daemons. When it exits, the kernel kills every process in its PID namespace, so
none is left behind.

A second process, the port forwarder, makes published ports reachable from the host. It stays in the
host's network namespace and listens on one 127.0.x.y address per node. For each client, the
supervisor opens a connection to the node and passes the socket to the forwarder, which relays the
data.

Modules:
    bootstrap: Forms a local cluster through the Engine API, and tracks its published ports.
    control: Protocol and client for controlling a local cluster through a Unix socket.
    daemons: Creates the network of a local cluster, and starts and kills its daemons.
    forward: Forwards a local cluster's published ports from one 127.0.x.y address per node.
    host_network: Reserves one of the host's 127.0.x.0/24 networks for a local cluster.
    layout: Node names, addresses and file paths of a local cluster.
    lifecycle: Starts and stops a local cluster, for `hivewire local up` and `hivewire local down`.
    preflight: Checks that this host can run a local cluster, before anything is created.
    smoke_test: Checks that a new local cluster can run a task and reach it through every node.
    supervisor: PID 1 of a local cluster: starts the daemons and serves the control socket.
    whoami: Minimal HTTP and UDP server that responds with its task name and the client address as
        JSON.
"""
