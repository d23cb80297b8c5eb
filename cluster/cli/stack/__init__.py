"""Deploys a stack and reports its progress.

Modules:
    deploy: Deploys a stack. Every request is validated with a dry run before anything is changed.
    images: Resolves the image tags of services to digests, and reads registry credentials.
    progress: Waits for a stack's services to converge, and explains failures.
"""
