"""The `hivewire` command: docker's verbs over the daemon's API, and the daemon itself.

Every command imports its own module only when it is called, and talks to the daemon with the
standard library, so that `hivewire service ls` answers at once.

Exit codes: 0 done; 1 the daemon refused, or the command failed; 2 wrong usage; 125 no daemon
answers; 130 interrupted.

Modules:
    backup: `hivewire swarm backup` and `restore`
    client: HTTP over the daemon's socket
    copy: `hivewire cp`
    daemon: starts a node
    doctor: `hivewire doctor`
    document: reading what the API answered
    endpoint: finds the daemon, and connects to it
    execute: `hivewire exec`
    failure: how a command fails
    file: `hivewire secret` and `hivewire config`
    file_reference: what services read as files
    gossip: `hivewire gossip`
    image: `hivewire image`
    import_swarm: `hivewire import`
    local: a cluster of several nodes on this machine
    logs: output of services
    machine: `hivewire machine`
    machine_host: its steps on the other machine
    main: entry point, groups of commands
    network: `hivewire network`
    node: `hivewire node`
    options: what several commands share
    output: lists and objects on the terminal
    packages: finds the deb that fits a machine
    port_forward: `hivewire port-forward`
    progress: waiting until a service is as wished
    rebalance: `hivewire service rebalance`
    service: `hivewire service`
    service_spec: command line options -> service spec
    sim: `hivewire sim`
    ssh: commands as root on another machine
    stack: `hivewire stack`
    stack_deploy: what a deployment changes, rehearsed and then done
    stack_images: digests and logins for a stack's images
    stack_progress: waiting until a stack runs
    swarm: `hivewire swarm`
    system: `hivewire version`, `info`
    target: the container that a user means
    task: `hivewire task`, and lists of tasks
    template: `--format`
    top: `hivewire top`
    ui: `hivewire ui`, the live page on a local port
    user: `hivewire user`
    values: durations, sizes, ports as people type them
    volume: `hivewire volume`
    web_names: `--publish` with names on the web
"""
