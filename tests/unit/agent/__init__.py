"""Tests of the agent: pure modules in isolation, and the task manager on fakes in virtual time."""
