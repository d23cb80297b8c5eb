"""Only `cluster.formats.user_file` reads the files that users write.

The search covers the code that takes paths from users: the command line, and the daemon's
configuration. The rest of the daemon reads its own files and the kernel's.
"""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SEARCHED = ("cluster/cli/**/*.py", "cluster/client/**/*.py", "cluster/node/storage/config*.py")
READER = re.compile(
    r"(.*\.)?(read_text|read_bytes|open|open_file)|click\.File|(json|tomllib)\.load"
    r"|sys\.stdin(\.buffer)?\.read\w*|input"
)
EXCEPTIONS = {
    # Archives are streamed, and have limits of their own.
    "commands/stack_restore.py": "sys.stdin.buffer.read",
    "commands/volume.py": "sys.stdin.buffer.read",
    "terminal/transfer.py": "open",  # /dev/tty, for a confirmation
    "stack/images/image_source.py": "open",
    "stack/storage/changed_copies.py": "open",
    # The files of a relative mount are not decoded, and their size is checked first.
    "stack/storage/local_sources.py": "read_bytes",
    # The output of other programs, and the client's own files.
    "completion.py": "open",
    "compose/schema.py": "read_text",
    "connection/ssh_tunnel.py": "read_bytes",
    "plugins/": "sys.stdin.buffer.read",
    "provision/": "open read_bytes read_text",
}
"""The calls that each module or package of `cluster.client` may make."""


def readers(source: str) -> set[str]:
    """Return the names of the calls that read a file or standard input."""
    found: set[str] = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call) and (match := READER.fullmatch(ast.unparse(node.func))):
            is_written = any(re.fullmatch(r"'[wax]b?'", ast.unparse(it)) for it in node.args)
            if not is_written:
                found.add(match[2] or match[0])
    return found


def test_no_module_has_a_reader_of_its_own() -> None:
    found: dict[str, set[str]] = {}
    for path in (path for pattern in SEARCHED for path in ROOT.glob(pattern)):
        name = str(path.relative_to(ROOT)).removeprefix("cluster/client/")
        allowed = " ".join(calls for start, calls in EXCEPTIONS.items() if name.startswith(start))
        if calls := readers(path.read_text()) - set(allowed.split()):
            found[name] = calls
    assert found == {}, "use cluster.client.terminal.input_file or cluster.formats.user_file"


def test_each_exception_names_a_module() -> None:
    assert [it for it in EXCEPTIONS if not (ROOT / "cluster/client" / it).exists()] == []


@pytest.mark.parametrize(("source", "expected"), [
    ("Path(name).read_text()", {"read_text"}), ("open(name)", {"open"}),
    ("option(type=click.File('r'))", {"click.File"}),
    ("sys.stdin.readline()", {"sys.stdin.readline"}),
    ("path.open('wb')", set()), ("read_text_file(path)", set()), ("sys.stdin.isatty()", set()),
])  # fmt: skip
def test_search_finds_readers_but_not_writers(source: str, expected: set[str]) -> None:
    assert readers(source) == expected
