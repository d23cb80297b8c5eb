"""A service's HTTPS settings, shared hostnames and automatic certificates (pure)."""
