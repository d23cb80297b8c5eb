"""Runs the current command again with the code and the interpreter that `before-install` has kept.

COMPAT(0.6): until it restarts, a daemon of 0.6 starts its helpers and sidecars with the import path
lib/python3.X/site-packages. This is each of their entry points there. This release's helpers take
other arguments, or no longer exist.
"""

import os
import sys

home, _, rest = __file__.rpartition("/lib/")
version = rest.partition("/")[0]
if version == f"python3.{sys.version_info.minor}":  # a command that was running must not repeat
    raise ImportError("hivewire has been upgraded since this process started")
packages = f"lib/{version}/site-packages"
python = f"{home}/previous/bin/python"
old, kept = f"{home}/{packages}", f"{home}/previous/{packages}"
os.execv(python, [python, *(it.replace(old, kept) for it in sys.orig_argv[1:])])  # noqa: S606
