"""Tests of `dataplane`."""
