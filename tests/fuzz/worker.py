"""Fuzzes one target: `python -m tests.fuzz.worker TARGET CORPUS [libFuzzer options]`.

This is separate from `__main__` because atheris exits the process when the time is up.
"""

from __future__ import annotations

import sys
from pathlib import Path

import atheris

from tests.fuzz.limits import with_cpu_limit

with atheris.instrument_imports(include=["cluster", "gossip", "dataplane"]):
    from tests.fuzz.targets import TARGETS


def main(arguments: list[str]) -> None:
    """Fuzz until libFuzzer exits the process."""
    name, corpus, *options = arguments
    target = TARGETS[name]
    for number, data in enumerate(target.inputs(name)):
        (Path(corpus) / f"seed{number}").write_bytes(data)
    atheris.Setup([name, *options, corpus], with_cpu_limit(target.run))
    atheris.Fuzz()


if __name__ == "__main__":
    main(sys.argv[1:])
