"""The worker side of a node: runs its tasks, publishes their endpoints, and plans its data plane.

The entry point is `worker.Worker`. A scope is a gossip topic: one overlay network, or the ingress
scope for published ports. An allocation is the managers' signed permission to publish an endpoint.
"""
