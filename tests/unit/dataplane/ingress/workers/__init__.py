"""Tests of `dataplane.ingress.workers`."""
