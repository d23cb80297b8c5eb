"""Connects guests to their sandboxes (see `dataplane.guests`)."""
