"""Tests of `cluster.plugins`."""
