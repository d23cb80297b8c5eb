"""The manager's side of node sessions: assignments out, heartbeats and task statuses in."""
