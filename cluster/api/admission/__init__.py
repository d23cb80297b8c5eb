"""The checks and warnings for requests that change the cluster state.

Each check compares a request with one snapshot, and writes nothing. Real requests, dry runs and a
stack's trial therefore share them.
"""
