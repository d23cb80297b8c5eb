"""The node's image store: pulls, unpacks and garbage-collects container images.

`store.ImageStore.ensure` is the entry point. skopeo downloads blobs from registries, a confined
helper process unpacks each layer once, and the runtime mounts the layers with overlayfs.

Modules:
    catalog: Maps image references to stored images, with one small JSON file per reference.
    download: Watches skopeo while it writes to the store: progress, stalls and free disk space.
    error_messages: Translates skopeo's errors into image errors, with Docker's wording where it
        exists (pure).
    gc: Removes images on request or when they are unused, and deletes unreferenced files.
    image: Unpacked images, their configuration, pull progress and image errors (pure).
    inventory: Stored images with all their references: lookup, disk usage and expiry (pure).
    layer_archive: Reads the tar archive of a layer within fixed bounds, and verifies its diff ID.
    layers: Stores unpacked layers, one directory each, shared by all images that contain them.
    leases: Tracks which images tasks use, with one symlink per task to a file in the task's
        directory.
    locks: File locks (flock(2)) that coordinate the daemons of one host.
    manifest: Parses image manifests, indexes and configurations, which are untrusted input (pure).
    peers: Fetches images from other nodes, and keeps the copies that managers assign to this node.
    reference: Parses image references with Docker's rules (pure).
    registry: The registry client, built on skopeo, which handles mirrors, TLS, tokens and retries.
    relay: Runs skopeo on behalf of daemons that cannot reach registries, as in a local cluster.
    removal: Decides which references `docker rmi` removes, or rejects it with Docker's messages
        (pure).
    skopeo: Runs skopeo as a child process, and defines the `Runner` interface that `relay` also
        implements.
    staging: Holds the blobs of an image while they arrive from a client or from another node.
    store: The image store, which pulls and unpacks each image once and then serves it offline.
    transfer: Moves images into and out of the store without pulling them.
    unpack: Helper process that unpacks one image layer on top of the layers below it.
"""
