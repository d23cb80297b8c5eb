"""Reads and changes the settings that hivewire shares with the rest of the host.

Modules:
    firewalls: Detects host firewalls that drop forwarded packets, and suggests a command to allow
        them.
    forwarding: Enables IPv4 forwarding for tasks without turning the host into a router.
    forwarding6: Enables IPv6 forwarding for tasks, while the host keeps behaving like a host.
    tables: Sizes and reads the kernel's conntrack table and IPv4 neighbor (ARP) table.
    tailscale: Detects when Tailscale's anti-spoofing rule drops the cluster's own packets.
    uplink: Reads the addresses, routes and MTUs of the host's own network interfaces.
"""
