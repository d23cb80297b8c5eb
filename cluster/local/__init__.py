"""Runs a multi-node cluster on one host, with each daemon in its own network namespace.

`hivewire local up` starts a supervisor process as PID 1 of new network, mount and PID namespaces,
plus a user namespace when rootless. The supervisor creates a bridge and one network namespace per
node, and starts the daemons. When it exits, the kernel kills every process in its PID namespace, so
none is left behind.

A second process, the port forwarder, makes published ports reachable from the host. It stays in the
host's network namespace and listens on one 127.0.x.y address per node. For each client, the
supervisor opens a connection to the node and passes the socket to the forwarder, which relays the
data.
"""
