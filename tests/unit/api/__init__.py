"""Tests of `cluster.api`, which run against an in-memory cluster."""
