"""The node's image store: pulls, unpacks and garbage-collects container images.

`store.ImageStore.ensure` is the entry point. skopeo downloads blobs from registries, a confined
helper process unpacks each layer once, and the runtime mounts the layers with overlayfs.
"""
