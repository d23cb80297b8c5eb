"""Tests of `cluster.api.backend`."""
