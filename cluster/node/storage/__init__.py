"""The node's configuration, keys, membership file and backups.

Modules:
    backup: Encodes and decodes backups: the complete state of one manager in an encrypted file.
    bootstrap: Creates the initial objects of a new cluster, and manages a manager's files on disk.
    config: The daemon's settings, which are fixed at startup.
    config_file: Locates and reads the daemon's TOML configuration file.
    gossip_keys: Loads this node's gossip keys, and lists the public keys of the other members.
    keystore: Stores this node's private keys on disk, encrypted while the cluster has autolock
        enabled.
    recovery: Rebuilds Raft with this node as the only manager, from its own state or from a backup.
    state_file: Stores this node's cluster membership in `node.json`, which is replaced atomically.
"""
