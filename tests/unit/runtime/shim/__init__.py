"""Tests of `cluster.runtime.shim`."""
