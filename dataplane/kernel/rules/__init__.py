"""Renders and applies nftables rules.

Modules:
    access_rules: Renders the restrictions of a published port as nftables rules (pure).
    encryption_rules: Renders the WireGuard namespace's nftables table, which enforces network
        membership (pure).
    family: The differences between IPv4 and IPv6 in nftables rules and ingress routes (pure).
    filter_rules: The node's packet filter as nftables text: forwarding is denied by default (pure).
    generations: Marks hivewire's nftables tables as out of date, after another program has modified
        one.
    ingress_rules: Renders the node's nftables tables, which implement the ingress routing mesh
        (pure).
    nft: Renders load balancing as nftables commands (pure).
    nftables: Runs nftables commands through libnftables or, if that is missing, the `nft` program.
    policy_rules: Renders access policies and anti-spoofing filters as nftables tables (pure).
    rule_writer: Writes the nftables tables of the node and its sandboxes.
    vip_rules: Renders a sandbox's nftables table, which load-balances VIPs on the client side
        (pure).
"""
