"""Tests on each supported version of Python: `make test-pythons`."""
