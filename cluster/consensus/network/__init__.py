"""TLS connections between managers."""
