"""Tests of `cluster.cli.service_options`."""
