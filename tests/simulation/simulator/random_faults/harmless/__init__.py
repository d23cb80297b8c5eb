"""Harmless runs: only events that `docs/reference/guarantees.md` says no client notices."""
