"""The parts of a node's agent that run its tasks, publish their endpoints and plan its data plane.

The entry point is `task_manager.TaskManager`. `cluster.node.member.agent.Agent` connects it to the
manager session, gossip and the host.

A scope is a gossip topic: one overlay network, or the ingress scope for published ports. An
allocation is the managers' signed permission to publish an endpoint.
"""
