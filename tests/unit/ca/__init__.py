"""Tests of `cluster.ca`."""
