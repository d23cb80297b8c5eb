"""Every message in a table of the manual with the column "Message" exists in the source code."""

import re
from pathlib import Path

import pytest

from tests.unit.advice import source_strings

DOCS = Path(__file__).parents[2] / "docs"
TABLE = re.compile(r"^\| Message \|.*\n.*\n((?:\|.*\n)+)", re.MULTILINE)
QUOTED = re.compile(r"\| `([^`]+)`")
PLACEHOLDER = re.compile(r"\b(?!(?:CA|CPU|IP|MTU|NAT|VXLAN)\b)[A-Z]{2,}\b")
"""A word in capitals that stands for a variable part of a message."""
ROWS: list[str] = [
    row
    for page in sorted((*DOCS.glob("guides/*.md"), *DOCS.glob("reference/*.md")))
    for table in TABLE.findall(page.read_text())
    for row in table.splitlines()
]
MESSAGES: list[str] = [quoted[1] for row in ROWS if (quoted := QUOTED.match(row))]


def exists_in_source(message: str) -> bool:
    """Return whether one string literal contains all fixed parts of `message`, in order."""
    pattern = re.compile(".*".join(map(re.escape, filter(None, PLACEHOLDER.split(message)))))
    return any(pattern.search(text) for text in source_strings())


@pytest.mark.parametrize("message", MESSAGES)
def test_quoted_message_exists_in_source(message: str) -> None:
    assert exists_in_source(message), "update this message in the manual"


def test_every_entry_quotes_a_message() -> None:
    assert ROWS
    assert [row for row in ROWS if not QUOTED.match(row)] == []


def test_reworded_message_is_not_found() -> None:
    assert exists_in_source("manifest for IMAGE not found")
    assert not exists_in_source("manifest for IMAGE is missing")
