"""Tests of `cluster.compose`."""
