"""One interface for simulated and real clusters, so that a scenario is written once."""
