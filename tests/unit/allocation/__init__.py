"""Tests of `cluster.allocation`."""
