"""Tests of `cluster.cli.stack`."""
