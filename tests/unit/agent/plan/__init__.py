"""Tests of `cluster.agent.plan`."""
