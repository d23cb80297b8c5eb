"""In-memory implementations of interfaces, for tests and benchmarks."""
