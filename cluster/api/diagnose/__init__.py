"""`hivewire network diagnose`: finds the reason why one task cannot reach a destination.

A manager resolves both ends from the cluster state (`case`), has their nodes probe from inside the
tasks' network namespaces (`probes`), and compares the results with the state (`steps`).
"""
