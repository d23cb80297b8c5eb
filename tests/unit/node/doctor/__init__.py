"""Tests of `cluster.node.doctor`."""
