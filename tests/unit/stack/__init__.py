"""Tests of `cluster.stack`."""
