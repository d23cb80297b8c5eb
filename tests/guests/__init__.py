"""Real containers, VMs and WireGuard clients on an overlay network; run by `make guests`.

All tests share one cluster of `tests.applications.lab`, and guests attach to its worker.

Modules:
    guest: the interface that the tests use for every kind of guest
    laptop: a host on the LAN that runs wg-quick and wireguard-go
    podman: podman with its own storage and configuration, and with one of the plugins
    vm: a QEMU guest with Debian's kernel and busybox's DHCP client
"""
