"""Tests of `dataplane.kernel`."""
