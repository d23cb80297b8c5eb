"""Tests of `cluster.api.diagnose`."""
