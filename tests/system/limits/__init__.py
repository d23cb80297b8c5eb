"""The limits that take real daemons or much time to reach: `make test-limits`."""
