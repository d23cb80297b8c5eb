#!/bin/sh
# Init process of the arm64 machine. It replaces systemd, whose start takes a minute to emulate.
mount --mkdir -t devpts pts /dev/pts
mount --mkdir -t tmpfs shm /dev/shm
mount -t cgroup2 none /sys/fs/cgroup
/sbin/ldconfig
exec /bin/busybox sh /run/agent
