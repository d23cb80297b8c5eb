"""Tests of `dataplane.floating`."""
