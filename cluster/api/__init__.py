"""The subset of the Docker Engine API that the Docker and hivewire clients use.

The node starts it with `server.serve(backend, socket_path)`. A handler that changes the cluster
parses the untrusted request, reads a fresh snapshot, validates the request against it, and proposes
changes. All validation happens in this package, once. Code behind it trusts the resulting types.
"""
