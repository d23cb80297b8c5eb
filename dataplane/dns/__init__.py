"""The embedded DNS server: resolves service and task names, and forwards all other queries."""
