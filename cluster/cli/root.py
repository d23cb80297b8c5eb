"""The top-level command group of `hivewire`, which imports each command on first use."""

import errno
import importlib
import io
import os
import sys
from collections.abc import Mapping

import click
from click.shell_completion import CompletionItem

from cluster.client.errors import EXIT_INTERRUPTED, CliError
from cluster.client.terminal.empty_values import reject_empty_values
from cluster.client.terminal.go_flags import translate_flags
from cluster.model.version import VERSION

_COMMANDS: Mapping[str, tuple[str, str]] = {
    "address": ("cluster.client.commands.networks.address", "address"),
    "config": ("cluster.client.commands.secret_config", "config"),
    "context": ("cluster.client.commands.context", "context"),
    "cp": ("cluster.client.commands.tasks.copy", "copy"),
    "daemon": ("cluster.cli.commands.daemon", "daemon"),
    "dial-stdio": ("cluster.client.commands.dial", "dial_stdio"),
    "doctor": ("cluster.cli.commands.doctor", "doctor"),
    "events": ("cluster.client.commands.system", "events"),
    "exec": ("cluster.client.commands.tasks.execute", "execute"),
    "gossip": ("cluster.client.commands.monitoring.gossip", "gossip"),
    "image": ("cluster.client.commands.image", "image"),
    "import": ("cluster.client.commands.import_swarm", "import_swarm"),
    "info": ("cluster.client.commands.system", "info"),
    "job": ("cluster.client.commands.job", "job"),
    "local": ("cluster.cli.commands.local", "local"),
    "logs": ("cluster.client.commands.service", "logs"),
    "machine": ("cluster.client.commands.machine", "machine"),
    "network": ("cluster.client.commands.networks.network", "network"),
    "node": ("cluster.client.commands.node", "node"),
    "port-forward": ("cluster.client.commands.tasks.port_forward", "port_forward"),
    "secret": ("cluster.client.commands.secret_config", "secret"),
    "service": ("cluster.client.commands.service", "service"),
    "stack": ("cluster.client.commands.stack", "stack"),
    "stats": ("cluster.client.commands.monitoring.stats", "stats"),
    "swarm": ("cluster.client.commands.swarm", "swarm"),
    "task": ("cluster.client.commands.tasks.task", "task"),
    "top": ("cluster.client.commands.monitoring.top", "top"),
    "ui": ("cluster.client.commands.monitoring.ui", "ui"),
    "user": ("cluster.client.commands.user", "user"),
    "version": ("cluster.client.commands.system", "version"),
    "volume": ("cluster.client.commands.volume", "volume"),
}
"""Module and attribute name of each top-level command."""

_HELP: Mapping[str, Mapping[str, str]] = {
    "Common commands": {
        "machine": "Set up, upgrade and remove hosts over SSH.",
        "stack": "Manage stacks defined by Compose files.",
        "logs": "Fetch the logs of a service or task.",
        "doctor": "Diagnose problems with this node and the cluster.",
    },
    "Services and tasks": {
        "service": "Manage services.",
        "job": "Manage jobs that run on a schedule or on request.",
        "task": "List and inspect tasks.",
        "exec": "Run a command in a running task on any node.",
        "cp": "Copy files between a task and the local file system.",
        "port-forward": "Forward local ports to a task on any node.",
    },
    "Resources": {
        "secret": "Manage secrets.",
        "config": "Manage configs.",
        "volume": "Manage volumes.",
        "image": "Manage this node's images.",
        "network": "Manage overlay networks.",
        "address": "Manage floating addresses.",
    },
    "Monitoring": {
        "ui": "Serve the dashboard on a local port.",
        "top": "Display a live view of nodes, services and traffic.",
        "stats": "Display the resource usage and restarts of tasks.",
        "events": "Stream real-time events from the cluster.",
        "info": "Display information about this node and its swarm.",
        "gossip": "Inspect this node's gossip state.",
        "version": "Show the client and daemon versions.",
    },
    "Clusters and access": {
        "node": "Manage nodes.",
        "swarm": "Manage the swarm.",
        "user": "Manage users of the remote API.",
        "context": "Manage saved connections to clusters.",
        "local": "Run a multi-node cluster on this host.",
        "import": "Convert a Docker Swarm's services to stack files.",
        "daemon": "Run a node in the foreground.",
        "dial-stdio": "Connect standard input and output to the daemon.",
    },
}
"""The sections of `hivewire --help`. They repeat each command's first line, to import none."""
_EQUIVALENTS = {
    "deploy": "stack deploy",
    "ps": "stack ps",
    "restart": "service update --force",
    "service restart": "service update --force",
    "stack restart": "service update --force",
    "up": "stack deploy",
}
"""The commands to suggest for those that users know from Compose and similar tools."""


def _check_platform(platform: str, command: str) -> None:
    if platform == "win32":
        raise CliError(
            "hivewire does not run directly on Windows: run `wsl --install`, and install hivewire "
            "in WSL (Windows Subsystem for Linux)"
        )
    if platform != "linux" and command in ("daemon", "local"):
        raise CliError(
            f"`hivewire {command}` requires Linux: use `hivewire machine init USER@HOST` to set up "
            "a server"
        )


def _prepare_arguments(
    command: click.Command, context: click.Context, arguments: list[str]
) -> list[str]:
    """Apply the syntax that all commands share, and return the arguments for click."""
    translated = translate_flags(command, context, arguments)
    if not context.resilient_parsing:  # shell completion
        reject_empty_values(command, context, translated)
    return translated


class _Commands(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        return sorted(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        entry = _COMMANDS.get(cmd_name)
        if entry is None:
            return None
        command: object = getattr(importlib.import_module(entry[0]), entry[1])
        return command if isinstance(command, click.Command) else None

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, _prepare_arguments(self, ctx, args))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        _check_platform(sys.platform, args[0])  # before the command's imports can fail
        for typed in (args[0], " ".join(args[:2])):
            if typed in _EQUIVALENTS and not ctx.resilient_parsing:
                equivalent = _EQUIVALENTS[typed]
                ctx.fail(f"No such command {typed!r}. Did you mean 'hivewire {equivalent}'?")
        try:
            name, command, rest = super().resolve_command(ctx, args)
        except click.NoSuchCommand:  # click suggests only commands that are already imported
            raise click.NoSuchCommand(args[0], possibilities=_COMMANDS, ctx=ctx) from None
        return name, command, _prepare_arguments(command, ctx, rest) if command else rest

    def invoke(self, ctx: click.Context) -> object:
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            raise SystemExit(EXIT_INTERRUPTED) from None
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                raise
            target = error.filename or "the output"
            raise CliError(f"failed to write {target}: {error.strerror}") from error

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem[str]]:
        # A group would import every command for its help text.
        texts = {name: text for section in _HELP.values() for name, text in section.items()}
        commands = [CompletionItem(it, help=texts[it]) for it in texts if it.startswith(incomplete)]
        return commands + click.Command.shell_complete(self, ctx, incomplete)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        width = max(map(len, _COMMANDS))
        for title, commands in _HELP.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, text in commands.items()])


@click.group(
    cls=_Commands,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog=(
        "Exit codes: 0 success, 1 command failed, 2 invalid usage, 125 daemon unreachable, "
        "130 interrupted."
    ),
)
@click.option(
    "-H",
    "--host",
    default="",
    metavar="URL",
    help="Daemon to connect to: unix://PATH, ssh://[USER@]HOST[:PORT][/SOCKET] or "
    "tcp://HOST:PORT. Defaults to HIVEWIRE_HOST, DOCKER_HOST, the default context or the local "
    "socket.",
)
@click.option(
    "-c",
    "--context",
    default="",
    metavar="NAME",
    help="Saved context or Docker context to connect with. Defaults to HIVEWIRE_CONTEXT, "
    "DOCKER_CONTEXT or the choice of `hivewire context use`.",
)
@click.version_option(
    VERSION,
    "-v",
    "--version",
    message="hivewire version %(version)s",
    help="Print version information and quit.",
)
def main(host: str, context: str) -> None:
    """Run services and overlay networks like Docker Swarm, without the Docker Engine."""
    del host, context  # `options.client` reads them when a command runs
    if isinstance(getattr(sys.stdout, "buffer", None), io.FileIO):
        # With PYTHONUNBUFFERED, a partial write would go unnoticed.
        sys.stdout = os.fdopen(1, "w", 1, sys.stdout.encoding, sys.stdout.errors, closefd=False)
