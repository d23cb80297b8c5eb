"""Compares the parser with the recorded answers of `docker-compose config`."""

from __future__ import annotations

import json
from functools import cache

import pytest

from tests.compose_comparison.cases import (
    DELIBERATE,
    EXAMPLES,
    TOPICS,
    Case,
)
from tests.compose_comparison.comparison import assert_agreement, differences
from tests.compose_comparison.expected import Json
from tests.compose_comparison.record import ANSWERS, recorded_cases


@cache
def _answers() -> dict[str, Json | None]:
    return dict(json.loads(ANSWERS.read_text()))


def answer(case: Case) -> Json | None:
    assert case.digest in _answers(), "run `python -m tests.compose_comparison.record`"
    return _answers()[case.digest]


@pytest.mark.parametrize("topic", [*TOPICS, "empty-strings"])
def test_generated_projects_have_the_values_of_compose(topic: str) -> None:
    assert_agreement([(case, answer(case)) for case in recorded_cases()[topic]])


def test_examples_have_the_values_of_compose() -> None:
    assert assert_agreement([(case, answer(case)) for case in EXAMPLES]) == len(EXAMPLES)


@pytest.mark.parametrize("ours", DELIBERATE)
def test_comparison_detects_a_deliberate_difference(ours: str) -> None:
    theirs = answer(DELIBERATE[ours])
    assert theirs is not None
    assert ours in "\n".join(differences(DELIBERATE[ours], theirs))
