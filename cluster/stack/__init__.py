"""Deploys a stack and reports its progress."""
