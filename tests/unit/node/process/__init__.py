"""Tests of `cluster.node.process`."""
