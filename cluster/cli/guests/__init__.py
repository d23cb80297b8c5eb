"""The client's side of attaching a VM or a WireGuard peer to a network.

Modules:
    tap: Runs a hypervisor with the tap device of an attachment.
    wg_quick: Renders a WireGuard attachment as a configuration file for its peer (pure).
"""
