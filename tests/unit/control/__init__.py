"""Tests of the control loops: scenario files, property tests and unit tests."""
