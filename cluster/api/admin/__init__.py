"""Administrative routes under `/hivewire`, and `/metrics`.

Modules:
    addresses: The `/hivewire/addresses` routes, which manage floating addresses.
    backups: The `/hivewire/backup` and `/hivewire/restore` routes for encrypted cluster backups.
    challenges: The `/hivewire/challenges` routes, with which `hivewire machine` verifies a host's
        node ID.
    doctor: The `/hivewire/doctor` route, which runs this node's diagnostic checks.
    gossip: The `/hivewire/gossip` routes, which show this node's local gossip state.
    metrics: The `/metrics` route, which exposes this node's metrics to Prometheus.
    readiness: The `/ready` routes, which tell external load balancers whether to send traffic to
        this node.
    shutdown: The `/hivewire/shutdown` routes, which prepare this node for a host shutdown or cancel
        that.
    users: The `/hivewire/users` routes, which manage the users of the API's TCP port.
    volume_moves: The `/hivewire/volume-moves` route, with which a manager copies volumes between
        nodes.
    volume_transfers: The routes that a manager calls on the source and target nodes of a volume
        move.
"""
