"""The gossip of many nodes in virtual time: every fault, one seed, the same run again.

Nothing that serves real nodes imports this.

Modules:
    hosts: What simulated networks are made of: time, hosts, faults of links, cheap keys (pure).
    network: Gossip machines of many nodes in virtual time, and the network between them (pure).
    scenarios: What can be run by name: a cluster, what happens to it, and figures (pure).
"""
