"""Tests of `dataplane.proxy`, the HTTPS proxy."""
