"""The scenario of `make simulate`: random workloads under random faults, with invariants."""
