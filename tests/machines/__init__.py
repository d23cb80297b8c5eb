"""Installation on machines with a real systemd, sshd, sudo and apt: containers of this host.

Modules:
    hosts: the machines and their network
"""
