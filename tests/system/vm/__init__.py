"""Tests on virtual machines that run stock Debian kernels.

QEMU emulates the CPUs, so KVM is not required and timings are not representative.
"""
