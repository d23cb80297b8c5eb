"""Entry point: groups of commands, each imported only when it is used."""

from __future__ import annotations

import importlib
from collections.abc import Mapping

import click

from cluster.client.errors import EXIT_INTERRUPTED
from cluster.model.version import VERSION

_COMMANDS: Mapping[str, tuple[str, str]] = {
    "config": ("cluster.cli.commands.secret_config", "config"),
    "cp": ("cluster.cli.commands.copy", "copy"),
    "daemon": ("cluster.cli.commands.daemon", "daemon"),
    "doctor": ("cluster.cli.commands.doctor", "doctor"),
    "events": ("cluster.cli.commands.system", "events"),
    "exec": ("cluster.cli.commands.execute", "execute"),
    "gossip": ("cluster.cli.commands.gossip", "gossip"),
    "image": ("cluster.cli.commands.image", "image"),
    "import": ("cluster.cli.commands.import_swarm", "import_swarm"),
    "info": ("cluster.cli.commands.system", "info"),
    "local": ("cluster.cli.commands.local", "local"),
    "logs": ("cluster.cli.commands.service", "logs"),
    "machine": ("cluster.cli.commands.machine", "machine"),
    "network": ("cluster.cli.commands.network", "network"),
    "node": ("cluster.cli.commands.node", "node"),
    "port-forward": ("cluster.cli.commands.port_forward", "port_forward"),
    "secret": ("cluster.cli.commands.secret_config", "secret"),
    "service": ("cluster.cli.commands.service", "service"),
    "sim": ("cluster.cli.commands.sim", "sim"),
    "stack": ("cluster.cli.commands.stack", "stack"),
    "swarm": ("cluster.cli.commands.swarm", "swarm"),
    "task": ("cluster.cli.commands.task", "task"),
    "top": ("cluster.cli.commands.top", "top"),
    "ui": ("cluster.cli.commands.ui", "ui"),
    "user": ("cluster.cli.commands.user", "user"),
    "version": ("cluster.cli.commands.system", "version"),
    "volume": ("cluster.cli.commands.volume", "volume"),
}
"""Name -> module and attribute."""

_HELP: Mapping[str, str] = {
    "config": "Manage configs.",
    "cp": "Copy files from or to a task on any node.",
    "daemon": "Run a node.",
    "doctor": "Find out what is wrong with this node.",
    "events": "Print what happens in the cluster, as it happens.",
    "exec": "Run a command in a task on any node.",
    "gossip": "Show what this node knows of the others.",
    "image": "Manage this node's images.",
    "import": "Write a Docker Swarm's services as stack files.",
    "info": "Show this node and its cluster.",
    "local": "Run a cluster of several nodes on this machine.",
    "logs": "Print what a service, or one task, wrote.",
    "machine": "Add and remove machines over ssh.",
    "network": "Manage overlay networks.",
    "node": "Manage nodes.",
    "port-forward": "Lead a local port to a task on any node.",
    "secret": "Manage secrets.",
    "service": "Manage services.",
    "sim": "Simulate gossip among many nodes.",
    "stack": "Deploy what Compose files describe.",
    "swarm": "Make, join and leave a cluster.",
    "task": "Look at tasks.",
    "top": "Watch nodes, services and traffic in the terminal.",
    "ui": "Watch the cluster in a browser.",
    "user": "Manage who may use the API over TCP.",
    "version": "Show the versions of client and daemon.",
    "volume": "Manage this node's volumes.",
}
"""Short help, so that `hivewire --help` imports nothing."""


class _Commands(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        return sorted(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        entry = _COMMANDS.get(cmd_name)
        if entry is None:
            return None
        command: object = getattr(importlib.import_module(entry[0]), entry[1])
        return command if isinstance(command, click.Command) else None

    def invoke(self, ctx: click.Context) -> object:
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            raise SystemExit(EXIT_INTERRUPTED) from None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        with formatter.section("Commands"):
            formatter.write_dl([(name, _HELP[name]) for name in sorted(_COMMANDS)])


@click.group(
    cls=_Commands,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog="Exit codes: 0 done, 1 refused or failed, 2 wrong usage, 125 no daemon answers, "
    "130 interrupted.",
)
@click.option(
    "-H",
    "--host",
    default="",
    metavar="URL",
    help="unix://PATH or tcp://HOST:PORT; else HIVEWIRE_HOST, DOCKER_HOST, or this machine's.",
)
@click.option(
    "-c",
    "--context",
    default="",
    metavar="NAME",
    help="A context of docker's; else DOCKER_CONTEXT.",
)
@click.version_option(
    VERSION,
    "-v",
    "--version",
    message="hivewire version %(version)s",
    help="Print version information and quit.",
)
def main(host: str, context: str) -> None:
    """Docker Swarm's service networks for processes, without the Docker Engine."""
    del host, context  # `options.client` reads them when a command runs


if __name__ == "__main__":
    main()
