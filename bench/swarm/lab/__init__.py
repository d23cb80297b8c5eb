"""The part of the comparison that runs in the guest, as `python3 -m lab SYSTEM STEP`.

It uses only the standard library. Three hosts in namespaces share a switch. `n1` is the manager,
and the guest's initial namespace is the outside. Each step is a process of its own, and prints its
results as lines of JSON. `start` comes first, and any of `GROUPS` can follow, in their order.
"""

SYSTEMS = ("swarm", "hivewire")
GROUPS = ("footprint", "paths", "updates", "health", "failures")
OUTSIDE = "198.18.0.254"
REGISTRY = (OUTSIDE, 5000)
