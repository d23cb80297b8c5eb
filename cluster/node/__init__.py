"""The daemon's top-level package, which creates and connects all components of a node."""
