"""Tests of `dataplane.sidecar`."""
