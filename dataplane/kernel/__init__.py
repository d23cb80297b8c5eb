"""The kernel driver, which implements a plan with namespaces, bridges, VXLAN and nftables."""
