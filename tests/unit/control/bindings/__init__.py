"""Tests of `cluster.control.bindings`."""
