"""Tests of `cluster.stack.storage`."""
