"""Runs the tasks of one node: state machine, health checks and restarts."""
