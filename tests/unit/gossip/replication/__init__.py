"""Tests of `gossip.replication`."""
