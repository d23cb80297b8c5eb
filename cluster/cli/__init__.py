"""The `hivewire` command: docker's verbs over the daemon's API, and the daemon itself.

Every command imports its own module only when it is called, and talks to the daemon with the
standard library, so that `hivewire service ls` answers at once.

Exit codes: 0 done; 1 the daemon refused, or the command failed; 2 wrong usage; 125 no daemon
answers; 130 interrupted.

Modules:
    commands: The commands of `hivewire`, one module per command group.
    config_option: The `--config` option of `hivewire daemon`, which reads option defaults from a
        TOML file.
    main: Entry point: groups of commands, each imported only when it is used.
    provision: Installs hivewire on remote hosts over SSH.
    stack: Deploys a stack and reports its progress.
    terminal: Option parsing and terminal output that several commands share.
"""
