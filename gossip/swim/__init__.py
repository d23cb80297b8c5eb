"""Failure detection: SWIM with the Lifeguard extensions (pure)."""
