"""Tests of `cluster.endpoint_records`."""
