"""Tests of the compatibility with recorded releases."""
