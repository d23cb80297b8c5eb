"""The components that run only on managers.

Modules:
    acme_certificates: The leader's loop that orders and renews ACME certificates for HTTPS
        hostnames.
    backup_schedule: Writes scheduled backups on a manager and deletes the oldest ones.
    image_copies: Checks the copies of local images, and has them replaced, while this manager is
        the leader.
    leader: Runs the control loops of `cluster.control` while this manager is the Raft leader.
    leader_health: Transfers Raft leadership away from a leader that receives no reports on node
        heartbeats.
    runner: Runs a manager: Raft, the control port (2377), node sessions and the leader's loops.
    supervisor: Restarts the manager after a failure, while the agent, DNS and data plane keep
        running.
    voter_cleanup: The leader's loop that removes demoted and deleted managers from Raft.
"""
