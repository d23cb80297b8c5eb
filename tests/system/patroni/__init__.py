"""Follows the tutorial about PostgreSQL under Patroni; run by `make test-patroni`."""
