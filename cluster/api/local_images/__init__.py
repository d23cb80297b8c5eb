"""Resolves the names of local images, and serves images to other nodes.

See `docs/design/images.md`.

Modules:
    blobs: Serves the blobs of stored images to managers, and relays them to other nodes.
    pinning: Resolves the image of a service to a local image, if its name belongs to one.
    tags: Records the tags of this manager's local images in the cluster state.
"""
