"""Tests of `dataplane.kernel.netlink`."""
