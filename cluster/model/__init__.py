"""Immutable values that describe the objects of a cluster, named as in SwarmKit (pure).

Each object consists of a spec, which is the desired state set by the user, and of the state that
the cluster has derived or observed. IP addresses are strings here, so that the values can be
serialized directly; `dataplane` uses `ipaddress` objects.

Field names and enum values are part of the wire and disk formats (`docs/development/formats.md`).
"""
