"""Tests of `cluster.linux`."""
