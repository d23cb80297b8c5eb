"""Computes the node's data plane plan, and applies it."""
