"""Tests of `gossip`."""
