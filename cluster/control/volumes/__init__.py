"""Decides when a volume is bound, given up, moved, restored or deleted (pure)."""
