"""The components that run only on managers.

Modules:
    acme_certificates: Orders the certificates that services need for their names on the web, on the
        leader.
    backup_schedule: Writes backups of this manager at regular times, and keeps the last ones.
    leader: The control loops of the manager that leads: pure decisions, run by
        `cluster.aio.reconcile`.
    leader_health: Hands leadership over when no majority of managers reports to this leader.
    runner: A manager's part of a node: consensus, port 2377, sessions, and the loops while it
        leads.
    supervisor: Keeps a manager on this node, which stops alone: agent, names and data plane go on
        without it.
    voter_cleanup: Takes votes back, on the leader: those of managers that were demoted or removed.
"""
