"""The guides about backups, staging and slow requests, followed on hosts with systemd."""
