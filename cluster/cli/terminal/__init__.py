"""Option parsing and terminal output that several commands share.

Modules:
    console: Draws tables, progress bars and full-screen views on a terminal, with rich.
    hostnames: Names on the web in `hivewire service` (pure).
    logs: Output of services: the API's multiplexed stream, as lines for people.
    options: Options and the API client that several commands share.
    output: Lists and objects on the terminal: tables, JSON, templates, ids only (pure but for
        echo).
    progress: Waiting until a service is as wished, with docker's words.
    target: Finds the container that a user means: by a service, a slot (`web.2`), a task, or its
        name.
    template: The subset of Go's text/template that `--format` supports (pure).
    values: Values as people type them: durations, sizes, ports, `key=value` (pure).
"""
