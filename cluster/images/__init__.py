"""The node's image store: pulls, unpacks and garbage-collects container images.

`store.ImageStore.ensure` is the entry point. A sandboxed client downloads blobs, a confined
helper process unpacks each layer once, and the runtime mounts the layers with overlayfs.
"""
