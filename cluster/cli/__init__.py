"""The `hivewire` command: Docker-style commands that call the Engine API, and the daemon.

To keep startup fast, a command's module is imported only when the command runs, and the API client
uses only the standard library. The exit codes are defined in `cluster.client.errors`.

The docstring of a click command is its help text and its page in the CLI reference.

Modules:
    commands: The commands of `hivewire`, one module per command group.
    config_option: The `--config` option of `hivewire daemon`, which reads option defaults from a
        TOML file.
    guests: The client's side of attaching a VM or a WireGuard peer to a network.
    image_source: Finds the configurations and layers in the output of the user's builder, without
        skopeo.
    main: Entry point of `hivewire`, which imports each command on first use.
    provision: Installs hivewire on remote hosts over SSH.
    service_options: The options of `hivewire service create` and `update`, and their effect on a
        service spec.
    stack: Deploys a stack and reports its progress.
    terminal: Option parsing and terminal output that several commands share.
    upload: Uploads images from an archive or an OCI layout, sending only the layers that the node
        lacks.
"""
