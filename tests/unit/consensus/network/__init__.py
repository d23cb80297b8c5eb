"""Tests of `cluster.consensus.network`."""
