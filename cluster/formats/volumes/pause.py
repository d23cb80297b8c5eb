"""The limits on the pause of an export's writers.

Every `stack` command loads these for its options, so this module imports nothing.
"""

PAUSE_S = 5.0
"""The default limit."""
PAUSE_S_MAX = 300.0
"""The largest limit that a client can ask for."""
