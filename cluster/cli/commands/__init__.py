"""The commands of `hivewire`, one module per command group.

Modules:
    address: `hivewire address`: manages floating addresses.
    attach: `hivewire network attach`, `detach` and `attachments`: connects guests to networks.
    backup: `hivewire swarm backup`, `backup-key` and `restore`.
    copy: `hivewire cp`: copies files to or from a task, with the path rules of `docker cp`.
    daemon: `hivewire daemon`: run a node in the foreground.
    dial: `hivewire dial-stdio`: the remote end of `ssh://` hosts, like `docker system dial-stdio`.
    doctor: `hivewire doctor`: diagnoses problems and suggests fixes.
    execute: `hivewire exec`: runs a command in a task on any node.
    gossip: `hivewire gossip`: shows what this node has learned from the other nodes by gossip.
    image: `hivewire image`: manages this node's image store.
    import_swarm: `hivewire import`: reads a Docker Swarm and writes the files that re-create it on
        hivewire.
    local: `hivewire local`: runs a cluster of real daemons on this host, as root or rootless.
    machine: `hivewire machine`: adds a host to the cluster over SSH, or removes it.
    network: `hivewire network`: manages overlay networks.
    node: `hivewire node`: manages the nodes of the swarm.
    port_forward: `hivewire port-forward`: forwards local TCP ports to a task on any node.
    rebalance: `hivewire service rebalance`: spreads a service's replicas evenly across nodes.
    secret_config: `hivewire secret` and `hivewire config`, which share their subcommands.
    service: `hivewire service`: manages services.
    sim: `hivewire sim`: simulates gossip among many nodes in virtual time.
    stack: `hivewire stack`: manages the services, networks, secrets and configs of Compose files.
    swarm: `hivewire swarm`: creates, joins, configures and leaves a swarm.
    system: `hivewire version`, `hivewire info` and `hivewire events`.
    task: `hivewire task`, and the task list that the `ps` commands share.
    top: `hivewire top`: shows a live view of the cluster's nodes and services in a terminal.
    ui: `hivewire ui`: serves the daemon's dashboard on a loopback port, protected by a one-time
        link.
    user: `hivewire user`: manages the users who may access the API over TCP.
    volume: `hivewire volume`: manages volumes, and moves them between nodes.
"""
