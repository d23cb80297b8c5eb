"""One daemon: the composition root, where all the parts of a node meet.

Modules:
    addresses: which addresses it listens on and advertises
    agent: session, gossip, tasks and data plane of any node
    backup: all that a manager is, in one sealed file
    backup_schedule: writes backups at regular times
    boot: identifies the current boot of the machine
    bootstrap: the first objects and files of a cluster
    cleanup: stops what a daemon has left running
    conditions: measures its disk and kernel tables
    config: its settings
    daemon: the process
    descriptors: how many files and sockets each part may open
    enrolment: makes it a member of a cluster, and forgets that
    facts: what it says of its machine
    footprint: how little memory it needs
    gossip_keys: whose gossip counts: its own secret, the others' public keys
    http_log: what the servers may log of what their callers do
    leader: the control loops of the leading manager
    leadership: whether a leader hears the other managers, not only by Raft
    link_checks: how this node gets on with the managers, and with each other node
    lives: holds this node's membership, one life after another
    machine_checks: what this machine has and lacks
    manager: consensus, port 2377 and sessions of a manager
    managing: lets the manager stop alone when its disk fails, and begin again
    member: one membership, from joining to leaving
    metrics: what a daemon tells Prometheus
    node: the node as its API sees it
    open_files: how many files and sockets the process may open
    recovery: makes this manager the only one
    rootless: the namespaces of an ordinary user's daemon
    shutdown: stops tasks and hands over leadership before the machine shuts down
    state_file: what it remembers of its membership
    systemd: tells it that the daemon serves
    trust: certificate, role and trusted roots, as the managers wish
    vault: this node's own secrets on its disk
    votes: takes votes back of those who are managers no more
    way_out: lets tasks of a node without root reach the machine's network
    web_certificates: orders certificates for names on the web, on the leader
    web_edge: feeds the process that answers for names on the web, and reads its numbers
"""
