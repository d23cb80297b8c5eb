"""Translates Compose files into Engine API requests, like the client side of `docker stack deploy`.

The package is pure: files are read through a callback, and requests are returned as JSON. The
resulting objects match those that Docker's client creates, so either client can manage a stack.

    reader -> interpolation -> schema -> project (extends, include, merge) -> stack (translate)
"""
