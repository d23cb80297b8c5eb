"""Tests of `cluster.stack.releases`."""
