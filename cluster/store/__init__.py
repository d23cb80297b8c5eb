"""A manager's local copy of the replicated state, and the interface for changing it."""
