"""Upgrades the package of the previous release on three hosts, under load."""
