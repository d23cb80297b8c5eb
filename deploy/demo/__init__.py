"""The demo that `make demo` runs. It is not part of the wheel; tests and benchmarks reuse it."""
