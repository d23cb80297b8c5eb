"""Tests of `tests.runner`."""
