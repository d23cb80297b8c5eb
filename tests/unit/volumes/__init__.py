"""Tests of `cluster.volumes`."""
