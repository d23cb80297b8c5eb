"""Follows the READMEs in deploy/examples with real programs; run by `make test-examples`."""
