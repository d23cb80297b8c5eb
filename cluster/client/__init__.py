"""The Engine API client.

Modules:
    api: Talking to the daemon: HTTP over its socket, with the standard library only.
    endpoint: Finds the daemon as Docker's clients do, and connects to it: a unix socket, or TCP
        with TLS.
    errors: Prints a command's error and sets its exit code.
    json_object: Reading what the API answered: paths into JSON, absent is empty (pure).
    objects: Typed views of Engine API objects, limited to the fields that local clusters read
        (pure).
"""
