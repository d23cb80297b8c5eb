"""Tests of `dataplane.dns`."""
