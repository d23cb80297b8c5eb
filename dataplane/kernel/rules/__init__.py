"""Renders and applies nftables rules."""
