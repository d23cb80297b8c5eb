"""Checks all locked dependencies for security advisories, with pip-audit and npm: `make audit`.

Both tools exit with status 1 for an advisory and for a network failure, so only a complete report
counts as an answer. The exit status is 1 if there is an advisory, and otherwise 2 if a tool gave
no answer.
"""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

PAGE = Path("cluster/api/dashboard/page")


class NoReportError(Exception):
    """A tool did not get an answer for every package."""


def report(key: str, *command: str | Path) -> dict:
    """Run a tool and return its JSON report, which is complete only if it has `key`."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    except OSError as error:
        raise NoReportError(error) from error
    try:
        document = json.loads(done.stdout)
    except ValueError:
        document = {}
    if key not in document:
        raise NoReportError(document.get("message") or done.stderr.strip().rpartition("\n")[2])
    return document


def python_advisories() -> list[str]:
    """Return the advisories for the packages of all Python locks."""
    # In a requirements file, pip-audit skips the pins for other platforms and Python versions.
    locks = "".join(path.read_text() for path in Path("deploy").glob("requirements*.txt"))
    pins = sorted(set(re.findall(r"^([\w.-]+)==(\S+)", locks, re.MULTILINE)))
    tables = (f'[[packages]]\nname = "{name}"\nversion = "{version}"\n' for name, version in pins)
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "pylock.toml").write_text('lock-version = "1.0"\n' + "".join(tables))
        # The cache starts empty, so that no old answer is reused.
        options = ("--strict", "--format=json", f"--cache-dir={directory}/cache", "--locked")
        found = report("dependencies", sys.executable, "-m", "pip_audit", *options, directory)
    return [
        f"{package['name']} {package['version']}: {advisory['id']}"
        f" (fixed in: {', '.join(advisory['fix_versions']) or 'no version'})"
        for package in found["dependencies"]
        for advisory in package["vulns"]
    ]


def javascript_advisories() -> list[str]:
    """Return the advisories for the dashboard's packages, including its build tools."""
    # If npm is configured to be offline, it asks nobody and reports no advisories.
    options = ("--json", "--package-lock-only", "--include=dev", "--offline=false")
    found = report("vulnerabilities", "npm", "audit", *options, "--prefix", PAGE)
    return [
        f"{advisory['name']} {advisory['range']}: {advisory['url']} ({advisory['title']})"
        for package in found["vulnerabilities"].values()
        for advisory in package["via"]
        if isinstance(advisory, dict)  # a string names a vulnerable dependency, which has an entry
    ]


def main() -> int:
    """Print the result for each language, and return the exit status."""
    has_advisories = is_incomplete = False
    for language, audit in (("Python", python_advisories), ("JavaScript", javascript_advisories)):
        try:
            advisories = audit()
        except NoReportError as error:
            is_incomplete = True
            print(f"{language}: NOT CHECKED: no network, or no answer from the advisory database")
            print(f"  {error}")
        else:
            has_advisories |= bool(advisories)
            print(f"{language}: {'ADVISORIES FOUND' if advisories else 'no known advisories'}")
            sys.stdout.writelines(f"  {advisory}\n" for advisory in advisories)
    return 1 if has_advisories else 2 if is_incomplete else 0


if __name__ == "__main__":
    sys.exit(main())
