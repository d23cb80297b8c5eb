"""Tests of `cluster.cli.commands`."""
