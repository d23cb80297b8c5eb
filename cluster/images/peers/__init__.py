"""Fetches images from other nodes, and keeps the copies that managers assign to this node.

`provider.ClusterImages` is the entry point for tasks. See `docs/design/images.md`.

Modules:
    fetch: Downloads the missing blobs of an image from other nodes, which are untrusted.
    holdings: Looks up the images and blobs that this node can send to other nodes.
    keeper: Fetches, verifies and protects the copies that managers assign to this node.
    pace: Ends a download that is too slow, so that a stalling node cannot block its peer.
    provider: Provides the images of tasks, from their registries or from other nodes.
"""
