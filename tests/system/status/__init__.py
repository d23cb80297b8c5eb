"""Checks what `doctor` says during faults, with real daemons and the default timers."""
