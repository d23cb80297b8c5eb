"""Runs the same workloads on a host and in its tasks, under generated network conditions."""
