"""Tests of `cluster.agent.tasks`."""
