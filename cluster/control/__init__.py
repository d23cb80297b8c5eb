"""The managers' control loops, as pure functions that the leader runs (pure).

Each loop has a function `decide(snapshot, now, ...)`, which `cluster.aio.reconcile` calls with the
replicated state and the Unix time in seconds. It returns the changes that move the cluster toward
its desired state. One call is a *pass*.

The loops are level-triggered: after its changes are applied, `decide` returns nothing. Any prefix
of the returned changes may be committed on its own.

A loop with timers also has `next_wakeup(snapshot, now)`. It returns the seconds (> 0) until the
loop must run again even if the state does not change, or None if no timer is pending.
"""
