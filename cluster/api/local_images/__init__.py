"""Resolves the names of local images, and serves images to other nodes.

Private images are shared in the same way once their registry has granted them (`grants`).

See `docs/design/images.md`.
"""
