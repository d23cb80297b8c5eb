"""Tests of the CLI against an in-memory cluster."""
