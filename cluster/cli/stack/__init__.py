"""Deploys a stack and reports its progress.

Modules:
    build: Builds a stack's images on the client, uploads them, and waits for their spare copies.
    builders: Runs the client's own image builder: buildah, podman or docker.
    deploy: Deploys a stack. Every request is validated with a dry run before anything is changed.
    hostnames: Checks that the services of one stack can share their HTTPS hostnames (pure).
    images: Resolves the image tags of services to digests, and reads registry credentials.
    progress: Waits for a stack's services to converge, and explains failures.
    running_images: Compares the images that a stack builds with those that the cluster's services
        run.
"""
