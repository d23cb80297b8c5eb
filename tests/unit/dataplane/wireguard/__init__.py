"""Tests of `dataplane.wireguard`."""
