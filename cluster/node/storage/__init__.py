"""The node's configuration, keys, membership file and backups."""
