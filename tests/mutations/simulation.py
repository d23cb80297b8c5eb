"""Counts the mutations of the control plane that the simulator's random scenario catches alone.

Each seed first runs without a mutation, and with probes. A mutation is then tried only with the
seeds that reached its probes, until one fails. Results are appended to a file whose name is a hash
of the code, so that the same command resumes, and another tree starts afresh.
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import TypeVar

import msgspec

from tests.mutations.catalog import Mutation
from tests.mutations.probing import probes_for
from tests.mutations.workspace import Workspace
from tests.simulation.simulator.guards import CONTROL_PLANE
from tests.simulation.simulator.launcher import RANDOM_FAULTS, Launcher, Request, Result

T = TypeVar("T")
_SIMULATED = ("cluster", "dataplane", "gossip", "tests/fakes", "tests/simulation/simulator")
_NO_CATCH = re.compile(
    r"ImportError|NameError|SyntaxError|KeyboardInterrupt|^failed to load|^the simulator crashed"
)
"""Invalid code or a hang, rather than wrong behavior."""


class Trial(msgspec.Struct, frozen=True):
    """One run of a seed.

    Attributes:
        mutation: A name, or "" for the run without a mutation.
        failure: The last line of the failure, or "" if the run passed.
        is_caught: Whether the failure shows wrong behavior.
        reached: In a run without a mutation, the names of those that could have changed it.
    """

    mutation: str
    seed: int
    failure: str
    is_caught: bool
    reached: frozenset[str]
    cpu_s: float


def is_in_control_plane(mutation: Mutation) -> bool:
    """Return whether a mutation counts."""
    return mutation.file.startswith(tuple(f"cluster/{it}/" for it in CONTROL_PLANE))


class Measurement:
    """The trials of one tree, with a copy of that tree in `directory` for each job."""

    def __init__(
        self, source: Path, directory: Path, mutations: Sequence[Mutation], jobs: int
    ) -> None:
        self._jobs = jobs
        self._idle = SimpleQueue[tuple[Workspace, Path]]()
        for root in (directory / str(it) for it in range(jobs)):
            self._idle.put((Workspace(source, root), root))
        tree = directory / "0"
        self._probes = [
            probe
            for it in mutations
            for probe in probes_for(it.name, it.file, (tree / it.file).read_text(), it.apply(tree))
        ]
        name = f"hivewire-mutations-{os.geteuid()}-{_fingerprint(tree, mutations)}.jsonl"
        self.record = Path(tempfile.gettempdir(), name)
        lines = self.record.read_bytes().splitlines() if self.record.exists() else []
        trials = (msgspec.json.decode(it, type=Trial) for it in lines)
        self._trials = {(it.mutation, it.seed): it for it in trials}

    def run(self, mutations: Sequence[Mutation], seeds: range) -> None:
        """Run the trials that are missing, seed by seed, so that a partial result is useful."""
        # As many seeds as jobs at once, so that the runs without a mutation are parallel too.
        for start in range(0, len(seeds), self._jobs):
            group = seeds[start : start + self._jobs]
            self._map(self._try_original, [it for it in group if ("", it) not in self._trials])
            self._map(partial(self._try_mutation, group=group, seeds=seeds), mutations)
            caught = sum(self._is_caught(it, seeds) for it in mutations)
            _print(f"up to seed {group[-1]}: {caught} of {len(mutations)} caught")

    def summary(self, mutations: Sequence[Mutation], seeds: range) -> Iterator[str]:
        """Yield the lines of the result."""
        missed = [it for it in mutations if not self._is_caught(it, seeds)]
        for mutation in missed:
            count = len(self._promising(mutation, seeds))
            verdict = f"survived {count} seeds" if count else "never reached"
            yield f"{verdict}: {mutation.name}"
        if failed := self.failed_seeds(seeds):
            yield f"These seeds fail without a mutation, and do not count: {failed}"
        cpu_s = sum(it.cpu_s for it in self._trials.values() if it.seed in seeds)
        caught = len(mutations) - len(missed)
        yield f"{caught} of {len(mutations)} mutations caught, in {cpu_s / 60:.0f} CPU minutes"

    def failed_seeds(self, seeds: range) -> list[int]:
        """Return the seeds that fail without a mutation."""
        return [it for it in seeds if self._trials["", it].failure]

    def _map(self, function: Callable[[T], None], items: Iterable[T]) -> None:
        with ThreadPoolExecutor(self._jobs) as pool:
            list(pool.map(function, items))

    def _is_caught(self, mutation: Mutation, seeds: range) -> bool:
        trials = (self._trials.get((mutation.name, it)) for it in seeds)
        return any(it is not None and it.is_caught for it in trials)

    def _promising(self, mutation: Mutation, seeds: range) -> list[int]:
        originals = (self._trials["", it] for it in seeds)
        return [it.seed for it in originals if not it.failure and mutation.name in it.reached]

    def _try_original(self, seed: int) -> None:
        workspace, root = self._idle.get()
        try:
            with closing(Launcher(self._probes, root)) as launcher:
                self._add("", seed, launcher.run(Request(RANDOM_FAULTS, seed)))
        finally:
            self._idle.put((workspace, root))

    def _try_mutation(self, mutation: Mutation, group: range, seeds: range) -> None:
        workspace, root = self._idle.get()
        try:
            for seed in self._promising(mutation, group):
                if (mutation.name, seed) in self._trials or self._is_caught(mutation, seeds):
                    continue
                with workspace.mutated(mutation), closing(Launcher(copy=root)) as launcher:
                    self._add(mutation.name, seed, _run_mutated(launcher, seed))
        finally:
            self._idle.put((workspace, root))

    def _add(self, mutation: str, seed: int, result: Result) -> None:
        failure = result.failure.rpartition("\n")[2]
        is_caught = bool(mutation and failure) and not _NO_CATCH.search(failure)
        trial = Trial(mutation, seed, failure, is_caught, result.reached, result.cpu_s)
        self._trials[mutation, seed] = trial
        with self.record.open("ab") as file:
            file.write(msgspec.json.encode(trial) + b"\n")
        verdict = "caught" if is_caught else "FAILED" if failure else "passed"
        subject = mutation or f"no mutation; it reaches {len(result.reached)}"
        _print(f"{verdict} seed {seed}: {subject}" + (f"\n  {failure:.200}" if failure else ""))


def _run_mutated(launcher: Launcher, seed: int) -> Result:
    try:
        return launcher.run(Request(RANDOM_FAULTS, seed))
    except (msgspec.DecodeError, BrokenPipeError):
        return Result("the simulator crashed while it imported the product")


def _fingerprint(tree: Path, mutations: Sequence[Mutation]) -> str:
    digest = hashlib.sha256(sys.version.encode() + msgspec.json.encode(mutations))
    for path in sorted(path for it in _SIMULATED for path in (tree / it).rglob("*.py")):
        digest.update(path.read_bytes())
    return digest.hexdigest()[:12]


def _print(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()
