"""Tests of the agent: pure modules in isolation, and the worker on fakes in virtual time."""
