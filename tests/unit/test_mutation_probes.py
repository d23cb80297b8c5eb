"""The simulator skips a seed only if a mutation cannot change it, and resumes a measurement."""

from __future__ import annotations

import importlib
import sys
import tempfile
from pathlib import Path

import pytest

from tests.mutations.catalog import Mutation
from tests.mutations.probing import probes_for
from tests.mutations.simulation import Measurement
from tests.simulation.simulator import probes
from tests.simulation.simulator.launcher import Launcher, Request, Result

SOURCE = """
def sign(number):
    if number > 0 and number != 5:
        result = 1
        result += 0
    elif number < 0 or number == 5:
        result = -1
    else:
        return 0
    return result
"""


@pytest.mark.parametrize(
    ("old", "new", "affected"),
    [
        ("number > 0 and number != 5", "False", [1]),
        ("number > 0 and number != 5", "True", [-1, 0, 5]),
        (" and number != 5", "", [5]),
        ("number < 0 or ", "", [-1]),
        ("number < 0", "number <= 0", [-1, 0, 5]),
        ("result = -1", "result = -2", [-1, 5]),
        ("        result += 0\n", "", [1]),
        ("return 0", "number += 1\n        return 0", [0]),
    ],
)
def test_probe_is_reached_where_a_mutation_can_matter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old: str, new: str, affected: list[int]
) -> None:
    (tmp_path / "probed.py").write_text(SOURCE)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    probes.install(tmp_path, probes_for("name", "probed.py", SOURCE, SOURCE.replace(old, new)))
    sign = importlib.import_module("probed").sign
    del sys.modules["probed"]

    for number, expected in {-1: -1, 0: 0, 1: 1, 5: -1}.items():
        monkeypatch.setattr(probes, "reached", set[str]())
        assert sign(number) == expected
        assert bool(probes.reached) == (number in affected), number


def test_measurement_tries_only_promising_seeds_and_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "source"
    source.mkdir()
    (source / "code.py").write_text("original = 1\n")
    mutations = [Mutation(it, "", "code.py", "original", it, ()) for it in ("bad", "idle", "typo")]
    runs: list[tuple[str, int]] = []

    def simulate(_launcher: Launcher, request: Request) -> Result:
        name = (directory / "0/code.py").read_text().split()[0]
        runs.append((name, request.seed))
        if name == "original":
            reached = frozenset(("bad", "typo") if request.seed != 2 else ())
            return Result("AssertionError" if request.seed == 1 else "", reached=reached)
        return Result("AssertionError" if name == "bad" else "NameError")

    monkeypatch.setattr(Launcher, "run", simulate)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    directory = tmp_path / "first"
    Measurement(source, directory, mutations, jobs=1).run(mutations, range(1, 4))
    assert runs == [("original", 1), ("original", 2), ("original", 3), ("bad", 3), ("typo", 3)]

    runs.clear()
    directory = tmp_path / "second"
    measurement = Measurement(source, directory, mutations, jobs=1)
    measurement.run(mutations, range(1, 5))
    assert runs == [("original", 4), ("typo", 4)]
    assert list(measurement.summary(mutations, range(1, 5))) == [
        "never reached: idle",
        "survived 2 seeds: typo",
        "These seeds fail without a mutation, and do not count: [1]",
        "1 of 3 mutations caught, in 0 CPU minutes",
    ]
