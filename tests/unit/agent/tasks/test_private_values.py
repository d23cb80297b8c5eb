"""The output of a check loses a task's private values, and remains readable."""

from __future__ import annotations

import pytest

from cluster.agent.tasks.private_values import masked, private_values
from cluster.model.assignment import FileContent
from cluster.model.container import FileReference
from cluster.model.ids import FileId
from cluster.model.service import TaskSpec

KEY = FileId("key")
SPEC = TaskSpec(
    "db",
    command=("serve", "--key=hunter22", "ABCDEFG", "refused"),
    environment=(("PASSWORD", "lowercase"), ("PORT", "5432"), ("URL", "pg://app:inside@db")),
    secrets=tuple(FileReference(it, it, it) for it in (KEY, FileId("not received"))),
)


def shown(output: str, *check: str) -> str:
    return masked(output, private_values(SPEC, check, {KEY: FileContent(b"correct horse\n")}))


@pytest.mark.parametrize(
    "value", ["hunter22", "ABCDEFG", "lowercase", "inside", "correct horse", "token-1"]
)
def test_private_value_is_masked(value: str) -> None:
    assert shown(f"wrong password {value}", "pg_isready", "token-1") == "wrong password ***"


def test_program_plain_words_and_short_values_remain() -> None:
    output = "pg_isready: port 5432 refused"
    assert shown(output, "pg_isready") == shown(output) == output
