"""Tests on virtual machines that run stock Debian kernels.

QEMU emulates the CPUs, so KVM is not required and timings are not representative.

Modules:
    cluster: a manager and a worker, driven by the `docker` client
    kernels: downloads Debian kernels and builds their initramfs
    machine: a virtual machine with a disk, power control and a shell
    systems: Debian root file systems on which the package is installed
"""
