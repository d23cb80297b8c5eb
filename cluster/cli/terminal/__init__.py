"""Option parsing and terminal output that several commands share.

Modules:
    access_log: Prints a service's access log, with one line per request.
    console: Draws tables, progress bars and full-screen views on a terminal, with rich.
    go_flags: Accepts boolean options with a value, such as `--detach=false`, as the Docker CLI
        does.
    hostnames: Converts between HTTPS hostnames in `hivewire service` options and service labels
        (pure).
    ipam: Groups the address options of `network create` by subnet, as Docker's CLI does (pure).
    logs: Decodes the Engine API's multiplexed log stream and prints it line by line.
    options: Options and the API client that several commands share.
    output: Prints lists and objects as tables, JSON, templates or bare IDs.
    progress: Waits for a service to converge, and reports progress with Docker's messages.
    publish: Parses `--publish` options into Engine API ports and the labels for their addresses
        (pure).
    target: Resolves a service name, slot (`web.2`), task ID or container name to a container.
    task_failure: Describes the task that made a deployment fail, with its error and its last log
        lines.
    template: The subset of Go's text/template that `--format` supports (pure).
    values: Parses option values: durations, sizes, addresses, ports and `key=value` pairs (pure).
"""
