"""Tests of `cluster.node.metrics`."""
