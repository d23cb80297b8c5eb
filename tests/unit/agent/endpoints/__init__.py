"""Tests of `cluster.agent.endpoints`."""
