"""Tests of `cluster.control.volumes`."""
