"""Tests of `gossip.swim`."""
