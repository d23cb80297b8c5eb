"""Prints the locked requirements that apply to a Python version: requirements.py LOCK 3.11.

pip evaluates environment markers for the interpreter that runs it, even with `--python-version`.
"""

import sys
from pathlib import Path

from packaging.requirements import Requirement

lock, version = sys.argv[1:]
target = {"python_version": version, "python_full_version": f"{version}.0"}
for line in Path(lock).read_text().replace("\\\n", "").splitlines():
    text, option, hashes = line.partition("--hash")
    requirement = Requirement(text.strip())
    if requirement.marker is None or requirement.marker.evaluate(target):
        requirement.marker = None
        sys.stdout.write(f"{requirement} {option}{hashes}\n")
