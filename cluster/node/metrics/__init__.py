"""The daemon's Prometheus metrics, each read from one component's `stats()`."""
