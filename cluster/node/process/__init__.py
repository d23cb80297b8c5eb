"""The daemon as a Linux process: limits, logging, systemd and rootless mode.

Modules:
    boot: Identifies the current boot, so that a daemon can tell a reboot from its own restart.
    egress: Lets tasks of a node without root reach the machine's network: pasta(1), which outlives
        daemons.
    fd_limits: The budget of descriptors: how many files and sockets each part of a daemon may hold
        at a time.
    http_log: Logs the errors of our HTTP servers: one line each, and not too many.
    log_format: Formats the daemon's log as text or as JSON lines.
    memory_tuning: Keeps a daemon's memory small: settings of the C library's allocator.
    open_files: How many files and sockets this process may open (getrlimit(2), RLIMIT_NOFILE).
    rootless: Gives an ordinary user's daemon the namespaces that it needs (as rootless Docker
        does).
    systemd: Tells systemd when this daemon serves (sd_notify(3)); its unit has `Type=notify`.
"""
