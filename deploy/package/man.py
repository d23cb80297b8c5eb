"""Writes a manual page for each `hivewire` command into a directory: `man.py DIRECTORY`."""

from __future__ import annotations

import sys
from importlib.metadata import version

import click
from click_man.core import write_man_pages

from cluster.cli.main import main

if __name__ == "__main__":
    context = click.Context(main)
    for name in main.list_commands(context):  # click-man sees only loaded commands
        main.add_command(main.get_command(context, name), name)
    write_man_pages("hivewire", main, version=version("hivewire"), target_dir=sys.argv[1])
