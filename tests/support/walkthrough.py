"""Runs the `sh` blocks of a Markdown page verbatim, in order and in one shell, as a reader would.

- A `text` block directly after an `sh` block shows its output. Each of its lines must occur in the
  real output, apart from IDs, numbers, node names and spacing. `...` matches any text.
- `<!-- not run: REASON -->` before an `sh` block excludes it.
- `<!-- file: NAME -->` before any block saves it in the shell's first working directory.
"""

import os
import re
import subprocess
import tempfile
from collections import deque
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from cluster.formats.local_cluster import Layout

CHECKOUT = Path(__file__).parents[2]
_FENCE = re.compile(
    r"^(?:<!-- (?P<marker>not run|file): (?P<argument>[^>]+?) -->\n+)?"
    r"```(?P<language>[^\n`]*)\n(?P<body>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)
_VARIABLE = re.compile(r"\b[a-z0-9]{25}\b|\b[a-z0-9]{12}\b|\b[mw]\d\b|\d+")


@dataclass(frozen=True)
class Block:
    """The commands of an `sh` block, and the output that the page shows for them."""

    commands: str
    shown_output: str = ""


def section(page: str, title: str) -> str:
    """Return the text below a second-level heading of a page, given by its path in the checkout."""
    _, text = (CHECKOUT / page).read_text().split(f"\n## {title}\n")
    return text.partition("\n## ")[0]


def parse(text: str) -> tuple[list[Block], dict[str, str]]:
    """Return a page's runnable blocks, and the contents of its files by name."""
    blocks, files = list[Block](), dict[str, str]()
    follows_commands = False
    fences = list(_FENCE.finditer(text))
    assert 2 * len(fences) == text.count("```"), "a code block is indented or not closed"
    for fence in fences:
        is_runnable = fence["language"] == "sh" and not fence["marker"]
        if fence["marker"] == "file":
            files[fence["argument"]] = fence["body"]
        elif is_runnable:
            blocks.append(Block(fence["body"]))
        elif fence["language"] == "text" and follows_commands:
            blocks[-1] = replace(blocks[-1], shown_output=fence["body"])
        follows_commands = is_runnable
    return blocks, files


def missing_lines(shown: str, actual: str) -> list[str]:
    """Return the lines of the shown output that the actual output lacks."""

    def normalize(line: str) -> str:
        return " ".join(_VARIABLE.sub("#", line).split())

    def occurs(line: str) -> bool:
        pattern = ".*".join(re.escape(part.strip()) for part in normalize(line).split("..."))
        return any(re.fullmatch(pattern, normalize(each)) for each in actual.splitlines())

    return [line for line in shown.splitlines() if line and not occurs(line)]


class Walkthrough:
    """A shell that is partway through a page."""

    def __init__(self, blocks: list[Block], shell: subprocess.Popen[str], scratch: Path) -> None:
        """`scratch` is a directory that the shell finds at `$SCRATCH`."""
        self.remaining = deque(blocks)
        self._shell = shell
        self._scratch = scratch
        self._last = Block("")
        self._send("set -o pipefail; trap 'failed=$?' ERR")

    def run(self, fragment: str) -> str:
        """Run the next block, which must contain `fragment`, and return its checked output."""
        self._advance(fragment)
        output = self.repeat()
        self._check(output)
        return output

    def poll(self, fragment: str) -> Callable[[], str]:
        """Return a function for `wait_until` that runs the next block and returns its output.

        It raises `OSError` while the block fails or does not print the output that the page shows.
        """
        self._advance(fragment)

        def attempt() -> str:
            try:
                output = self.repeat()
                self._check(output)
            except AssertionError as error:
                raise OSError(str(error)) from error
            return output

        return attempt

    def repeat(self) -> str:
        """Run the last block again, assert that all its commands succeed, and return the output."""
        script, output = self._prepare()
        self._send(f"failed=; source $SCRATCH/{script.name} </dev/null &>$SCRATCH/{output.name}")
        failed = self._send(":", reply="$failed")
        text = output.read_text()
        print(f"$ {self._last.commands}{text}")  # noqa: T201
        assert not failed, f"a command exited with {failed}:\n{self._last.commands}\n{text}"
        return text

    @contextmanager
    def running(self, fragment: str) -> Generator[Callable[[], str]]:
        """Run the next block as if in a second terminal. Yield a function that reads its output."""
        self._advance(fragment)
        script, output = self._prepare()
        block = self._last
        command = f"bash -e $SCRATCH/{script.name} </dev/null &>$SCRATCH/{output.name}"
        group = self._send(f"set -m; {command} & set +m", reply="$!")
        try:
            yield output.read_text
        finally:
            self._send(f"kill -- -{group}; wait {group}")
        assert not missing_lines(block.shown_output, output.read_text()), output.read_text()

    def configure_curl(self, *options: str) -> None:
        """Apply options, in the syntax of a .curlrc file, to the page's curl commands."""
        with (self._scratch / ".curlrc").open("a") as file:
            file.writelines(f"{option}\n" for option in options)

    def use_addresses_of(self, layout: Layout) -> None:
        """Redirect curl from 127.0.0.x to the cluster, whose addresses may be different."""
        for node in layout.nodes:
            documented = replace(node, host_network=0).host_address
            self.configure_curl(f"connect-to = {documented}::{node.host_address}:")

    def _advance(self, fragment: str) -> None:
        self._last = self.remaining.popleft()
        assert fragment in self._last.commands, f"unexpected block:\n{self._last.commands}"

    def _check(self, output: str) -> None:
        missing = missing_lines(self._last.shown_output, output)
        assert not missing, f"the page shows {missing}, but the output is:\n{output}"

    def _prepare(self) -> tuple[Path, Path]:
        script = self._scratch / f"{len(self.remaining)}.sh"
        script.write_text(self._last.commands)
        output = script.with_suffix(".out")
        output.write_text("")
        return script, output

    def _send(self, command: str, reply: str = "") -> str:
        assert self._shell.stdin
        assert self._shell.stdout
        self._shell.stdin.write(f'{command}\necho "{reply}"\n')
        self._shell.stdin.flush()
        line: str = self._shell.stdout.readline()
        assert line, "the shell exited"
        return line.strip()


@contextmanager
def walkthrough(
    page: Path, directory: Path, env: Mapping[str, str], *, host_pid: int = 0
) -> Generator[Walkthrough]:
    """Start a shell for a page, and assert at the end of the block that every block has run.

    Args:
        page: The Markdown file.
        directory: The shell's first working directory.
        env: Additional environment variables.
        host_pid: Run the shell in the namespaces of this process, and with only `env`.
    """
    blocks, files = parse(page.read_text())
    root = f"/proc/{host_pid}/root" if host_pid else ""
    for name, content in files.items():
        Path(f"{root}{directory}", name).write_text(content)
    enter = ["nsenter", f"--target={host_pid}", "--all"] if host_pid else []
    with tempfile.TemporaryDirectory(prefix="hivewire-page-", dir=f"{root}/tmp") as scratch:
        inside = scratch.removeprefix(root)
        variables = {"SCRATCH": inside, "CURL_HOME": inside, "no_proxy": "*", **env}
        shell = subprocess.Popen(
            [*enter, "env", f"--chdir={directory}", "bash"],
            env=variables if host_pid else {**os.environ, **variables},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        with shell:
            try:
                session = Walkthrough(blocks, shell, Path(scratch))
                session.configure_curl("silent", "show-error", "max-time = 10")
                yield session
            finally:
                shell.kill()
    assert not session.remaining, f"blocks that did not run: {session.remaining}"
