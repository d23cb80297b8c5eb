"""Tests of `cluster.store`."""
