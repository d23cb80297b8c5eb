"""Netlink sockets, and codecs for the netlink families that the driver uses."""
