"""Client for the Docker Engine API, used by the CLI and by local clusters.

Modules:
    api: Blocking HTTP client for the Engine API.
    endpoint: Locates the daemon as Docker's clients do, and connects over a Unix socket, SSH or
        TLS.
    errors: Errors that end a command, and their exit codes.
    json_object: Lenient access to decoded JSON by dotted path (pure).
    objects: Typed Engine API objects, with only the fields that `hivewire local` reads (pure).
    ssh_address: Parses `ssh://[USER@]HOST[:PORT][/SOCKET]`, the address syntax of Docker's clients
        (pure).
    ssh_tunnel: Connects to a remote daemon's Unix socket through the user's own `ssh` program.
    termination: Lets a command clean up when it is terminated, or when its terminal is closed.
"""
