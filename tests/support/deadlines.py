"""Time limits of the tests that run in real time."""

DEADLINE_S = 120.0
"""Limit of one wait. It only detects a hang, so it allows for an overloaded host."""
PROMPT_S = 30.0
"""Limit of a reaction that must not be left to a slower fallback.

Examples are the driver's periodic read of the kernel, and the grace period of a restarting node.
"""
