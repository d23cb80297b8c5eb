"""Tests of `cluster.stack.images`."""
