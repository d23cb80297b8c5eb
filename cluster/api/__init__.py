"""The subset of the Docker Engine API that the Docker and hivewire clients use.

The node starts it with `server.serve(backend, socket_path)`. A handler that changes the cluster
parses the untrusted request, and passes a function with its checks and changes to
`ClusterStore.transact`. All validation happens in this package. Code behind it trusts the resulting
types.
"""
