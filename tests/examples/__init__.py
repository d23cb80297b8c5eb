"""Follows the READMEs in deploy/examples with real programs; run by `make examples`.

Modules:
    images: replacements for the public images that the examples name
"""
