"""Tests that run whole clusters in the simulator."""
