"""Deterministic simulator that runs the gossip protocol on many nodes in virtual time.

A seed reproduces a run exactly, including its faults. The daemon does not import this package.

Modules:
    hosts: Building blocks of the simulator: virtual clock, hosts, link faults and fake keys (pure).
    network: A simulated network of gossip nodes in virtual time (pure).
    scenarios: The named scenarios that `hivewire sim` runs, and their measurements (pure).
"""
