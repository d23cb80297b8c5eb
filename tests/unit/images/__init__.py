"""Tests of `cluster.images`."""
