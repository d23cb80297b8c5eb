"""The program that confines itself and then executes HAProxy.

It is a package because `dataplane.sidecar.spawn` starts the `process` module of a package.

Modules:
    process: Arranges HAProxy's file descriptors, drops privileges, and executes it.
"""
