"""Tests of WireGuard in user space."""
