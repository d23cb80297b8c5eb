"""Handles a node's requests for tasks without a service: containers and guests (pure)."""
