"""Runs whole clusters in one thread, in virtual time: see `docs/development/simulator.md`."""
