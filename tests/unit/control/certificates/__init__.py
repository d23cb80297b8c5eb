"""Tests of `cluster.control.certificates`."""
