"""Tests of the manager's side of node sessions."""
