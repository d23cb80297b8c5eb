"""Tests of `dataplane.ingress`, the HTTPS proxy."""
