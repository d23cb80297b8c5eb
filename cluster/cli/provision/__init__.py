"""Installs hivewire on remote hosts over SSH.

Modules:
    host: The steps of `hivewire machine` that run on the other machine: its package, daemon and
        doctor.
    packages: Finds the deb package that fits a machine, in a file, in a directory or at a URL.
    ssh: Runs commands as root on another machine, with the system's ssh and, where needed, sudo.
"""
