"""Tests of `cluster.api.http`."""
