"""Configures one node's container networking: overlay networks, load balancing, DNS and HTTPS.

The input is a `NodePlan`, which describes the node's desired network configuration. This package
sets up the kernel and the helper processes (sidecars) to match it. It works only with addresses,
and does not depend on Raft, tasks, gossip or the code that computes the plan.
"""
