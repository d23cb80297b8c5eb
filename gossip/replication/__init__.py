"""Record replication by immediate broadcast and periodic anti-entropy (pure)."""
