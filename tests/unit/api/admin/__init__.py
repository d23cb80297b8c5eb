"""Tests of `cluster.api.admin`."""
