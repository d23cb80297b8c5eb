"""Tests of `cluster.client`."""
