"""Administrative routes under `/hivewire`, and `/metrics`.

Modules:
    backups: `/hivewire/backup`: all of a cluster in one sealed file, and back; hivewire's own
        calls.
    challenges: `/hivewire/challenges`: lets `hivewire machine` verify which node a machine is.
    doctor: `/hivewire/doctor`: what is right and wrong with this node; hivewire's own call.
    gossip: `/hivewire/gossip/...`: what this node believes, since when and from whom; hivewire's
        own calls.
    metrics: `/metrics`: everything that this node counts, for Prometheus.
    shutdown: `/hivewire/shutdown`: prepares this node for the shutdown of its machine, or cancels
        that.
    users: `/hivewire/users`: who may use the API over TCP (`tcp_port`).
    volume_client: A manager's client for the `volume_transfers` routes of one untrusted node.
    volume_moves: `/hivewire/volume-moves`: the manager that receives the request relays volumes
        between nodes.
    volume_transfers: The source's and the target's side of a volume move. Managers call these
        routes.
"""
