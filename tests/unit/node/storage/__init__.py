"""Tests of `cluster.node.storage`."""
