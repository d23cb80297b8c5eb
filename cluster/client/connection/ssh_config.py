"""Reads the user's SSH configuration for a host, and overrides the settings that break commands.

Source: ssh_config(5).
"""

import subprocess
from collections.abc import Mapping, Sequence

_SESSION = {"sessiontype": "default", "stdinnull": "no", "forkafterauthentication": "no"}
"""An entry for a tunnel changes these. ssh then runs no command, or one without our input."""


def read_ssh_config(arguments: Sequence[str]) -> dict[str, str]:
    """Return the settings, by lowercase keyword, for ssh's arguments up to the destination."""
    output = subprocess.run(["ssh", "-G", *arguments], capture_output=True, check=False).stdout
    return dict(line.partition(" ")[::2] for line in output.decode(errors="replace").splitlines())


def session_options(config: Mapping[str, str]) -> list[str]:
    """Return the options with which ssh runs a command in the foreground, with our input.

    OpenSSH before 8.7 rejects these keywords, and its `config` lacks them.
    """
    return [f"-o{key}={value}" for key, value in _SESSION.items() if key in config]
