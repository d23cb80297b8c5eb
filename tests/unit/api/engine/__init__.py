"""Tests of `cluster.api.engine`."""
