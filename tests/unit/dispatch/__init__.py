"""Tests of the control port: messages, assignments and sessions."""
