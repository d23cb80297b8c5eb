"""The daemon as a Linux process: limits, logging, systemd and rootless mode."""
