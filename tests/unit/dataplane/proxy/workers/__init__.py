"""Tests of `dataplane.proxy.workers`."""
