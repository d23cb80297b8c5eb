"""The daemon as a Linux process: limits, logging, systemd and rootless mode.

Modules:
    boot: Identifies the current boot, so that a reboot can be distinguished from a daemon restart.
    egress: Gives the tasks of a rootless node outbound network access through pasta(1).
    fd_limits: Divides the daemon's file descriptor limit among its components.
    http_log: Shortens and rate-limits the log records that clients of the HTTP servers can cause.
    log_format: Formats the daemon's log as text or as JSON lines.
    memory_tuning: Tunes malloc, the garbage collector and TLS buffers to reduce memory use and CPU
        time.
    open_files: Raises the daemon's limit on open files (RLIMIT_NOFILE, see getrlimit(2)).
    rootless: Creates and enters the namespaces of a rootless daemon, as rootless Docker does.
    systemd: Notifies systemd that the daemon is ready (sd_notify(3)), for a unit with
        `Type=notify`.
"""
