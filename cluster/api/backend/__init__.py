"""The interfaces through which the API reaches its node.

Modules:
    agent_view: What a node knows of the cluster and of its own data plane without asking a manager.
    exposition: Numbers as Prometheus reads them: text format 0.0.4, and OpenMetrics 1.0 (pure).
    interfaces: The API's interface to its node; `cluster.node` implements it.
"""
