"""Tests of `cluster.api.dashboard`."""
