"""Installation tests on containers that act as hosts, with real systemd, sshd, sudo and apt."""
