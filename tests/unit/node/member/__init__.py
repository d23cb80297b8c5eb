"""Tests of `cluster.node.member`."""
