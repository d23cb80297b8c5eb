"""Tests of `cluster.consensus.storage`."""
