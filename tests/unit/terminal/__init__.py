"""Tests of `cluster.terminal`."""
