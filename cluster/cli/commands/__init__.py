"""The commands of `hivewire`, one module per command group.

Modules:
    backup: `hivewire swarm backup` and `restore`: a whole cluster in one file.
    copy: `hivewire cp`: files between this machine and a task on any node, by the rules of `docker
        cp`.
    daemon: `hivewire daemon`: run a node in the foreground.
    doctor: `hivewire doctor`: what is wrong with this node, and how to mend it.
    execute: `hivewire exec`: a command in a task on any node.
    file_reference: `--secret` and `--config` of services -> what the API takes.
    gossip: `hivewire gossip`: what this node believes of the others, whatever the managers say.
    image: `hivewire image`: what tasks of this node were made of.
    import_swarm: `hivewire import`: reads a Docker Swarm, and writes the files that create the same
        here.
    local: `hivewire local`: a cluster of several real daemons on this machine, with or without
        root.
    machine: `hivewire machine`: turns a machine with ssh into a node of this cluster, and back.
    network: `hivewire network`: overlay networks.
    node: `hivewire node`: members of the cluster.
    port_forward: `hivewire port-forward`: a local port that leads to a task on any node.
    rebalance: `hivewire service rebalance`.
    secret_config: `hivewire secret` and `hivewire config`: what tasks read as files.
    service: `hivewire service`: what runs in the cluster.
    service_spec: Command line options -> service spec, in the API's JSON.
    sim: `hivewire sim`: gossip among many nodes in virtual time.
    stack: `hivewire stack`: services, networks, secrets and configs that one file describes.
    swarm: `hivewire swarm`: make, join and leave a cluster.
    system: `hivewire version`, `info`, `events`.
    task: `hivewire task`, and the lists of tasks that `service ps` and `node ps` show.
    top: `hivewire top`: the tables of the live page (`cluster.api.dashboard.rows`) in a terminal.
    ui: `hivewire ui`: the daemon's live page on a loopback port, behind a one-time link.
    user: `hivewire user`: who may use the API over TCP.
    volume: `hivewire volume`: this node's volumes, and the cluster's volume bindings.
"""
