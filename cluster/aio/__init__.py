"""Utilities for asyncio: task groups, server connections and the reconcile loop."""
