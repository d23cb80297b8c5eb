"""Tests of `cluster.api.admission`."""
