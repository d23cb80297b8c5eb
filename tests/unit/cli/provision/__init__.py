"""Tests of `cluster.cli.provision`."""
