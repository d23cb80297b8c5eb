"""Runs tasks as containers or host processes, in a network namespace that the caller provides.

Tasks with a registry image run as containers. Tasks with the image `host` or a root directory run
as processes in their own namespaces. Both are supervised by a shim, so they survive a restart of
the daemon. The `shim` package runs in that process; the other modules run in the daemon or in
short-lived helper processes.
"""
