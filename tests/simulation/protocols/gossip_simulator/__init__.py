"""Deterministic simulator that runs the gossip protocol on many nodes in virtual time.

A seed reproduces a run exactly, including its faults.
"""
