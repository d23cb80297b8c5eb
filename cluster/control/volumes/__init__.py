"""Decides when a volume may be moved, restored or deleted (pure)."""
