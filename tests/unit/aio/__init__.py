"""Tests of `cluster.aio`."""
