"""Tests of `cluster.node.manager`."""
