"""Records volume bindings, and decides when a volume may be moved, restored or deleted (pure)."""
