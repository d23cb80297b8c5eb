"""The DHCP server that configures virtual machines. It runs in the DNS sidecar, which is confined.

Each VM is alone on its link, and its address is already assigned. The server therefore gives every
client on that link the same lease, and keeps no state.

Modules:
    codec: Parses DHCP requests and encodes the replies to them (pure).
    leases: Derives the leases of a node's VMs from its plan (pure). The sidecar does not import
        this.
    server: Serves DHCP on one UDP socket per sandbox.
"""
