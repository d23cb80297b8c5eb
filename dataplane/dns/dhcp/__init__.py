"""The DHCP server that configures virtual machines. It runs in the DNS sidecar, which is confined.

Each VM is alone on its link, and its address is already assigned. The server therefore gives every
client on that link the same lease, and keeps no state.
"""
