"""The node's configuration, keys, membership file and backups.

Modules:
    backup: A backup: everything that one manager is, in one sealed file.
    bootstrap: Makes the first objects of a new cluster, and the files of a node that joins one.
    config: The settings of one node, frozen when the daemon starts.
    config_file: Locates and reads the daemon's TOML configuration file.
    gossip_keys: Whose gossip counts: this node's secret, and the public keys that the managers
        list.
    keystore: This node's own secrets on its disk: plain, or sealed while the cluster locks its
        managers.
    recovery: Makes this manager the only one of its cluster: with what it has, or from a backup.
    state_file: Saves this node's membership: one small file, replaced atomically.
"""
