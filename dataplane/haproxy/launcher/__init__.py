"""The program that confines itself and then executes HAProxy.

It is a package because `dataplane.sidecar.spawn` starts the `process` module of a package.
"""
