"""Publishes the endpoints of this node's tasks in gossip, and reads those of other nodes."""
