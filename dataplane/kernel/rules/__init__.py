"""Renders and applies nftables rules.

Modules:
    encryption_rules: The firewall table of the sealed namespace: which node may send to which
        network (pure).
    filter_rules: The node's packet filter as nftables text: forwarding is denied by default (pure).
    ingress_rules: The firewall tables of the node: published ports, and the way back through the
        entry node (pure).
    nft: Round-robin balancing as nftables text (pure).
    nftables: Running nftables commands: in this process through libnftables, else with the `nft`
        command.
    rule_writer: Writing firewall tables: the sandboxes' and the node's.
    vip_rules: The firewall table of a sandbox: virtual addresses balanced where the connection
        starts (pure).
"""
