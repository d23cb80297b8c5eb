"""Tests of `dataplane.haproxy`, which routes HTTP requests."""
