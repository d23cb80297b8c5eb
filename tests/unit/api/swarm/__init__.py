"""Tests of `cluster.api.swarm`."""
