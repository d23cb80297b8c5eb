"""Tests that run in virtual time, and the simulator."""
