"""The routes of this node's containers: their lifecycle, networks, filters and events."""
