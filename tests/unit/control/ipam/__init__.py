"""Tests of `cluster.control.ipam`."""
