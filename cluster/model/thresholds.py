"""The limits beyond which a slow or restarting service counts as failed (pure).

The managers use them to find problems, and the client to end a wait, so that both agree.
"""

CHANGE_TIMEOUT_S = 20.0
"""How long a state that is normal during a change may last, such as a task without a node."""
RECENT_S = 45.0
"""How long a restart or a rollback remains a problem, so that a crash loop never looks healthy."""
OPENING_TIMEOUT_S = 30.0
"""Maximum time that traffic is withheld from a running task that does not listen on any port yet.
"""
FAILURES_MAX = 3
"""Number of failed tasks of one replica after which a client stops waiting for it."""
READY_WAIT_S = 60.0
"""Time for which a client waits for a ready replica, once everything else has converged."""
DEPENDENCY_WAIT_S = 60.0
"""Time for which a service may crash before a client stops waiting for it.

Many programs exit until their database accepts connections, and rely on being restarted.
"""
