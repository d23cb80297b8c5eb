"""Suites that `make test` does not run, because they need whole hosts or other programs."""
