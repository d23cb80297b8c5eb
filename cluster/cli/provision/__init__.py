"""Installs hivewire on remote hosts over SSH.

Modules:
    host: The steps of `hivewire machine` that run on the remote host.
    packages: Finds the deb package that matches a host, in a file, in a directory or at a URL.
    ssh: Runs commands as root on a remote host, using the system's ssh and, if necessary, sudo.
"""
