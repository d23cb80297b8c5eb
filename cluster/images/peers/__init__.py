"""Fetches images from other nodes, and keeps the copies that managers assign to this node.

`provider.ClusterImages` is the entry point for tasks. See `docs/design/images.md`.
"""
