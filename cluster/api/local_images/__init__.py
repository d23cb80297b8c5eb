"""Resolves the names of local images, and serves images to other nodes.

See `docs/design/images.md`.
"""
