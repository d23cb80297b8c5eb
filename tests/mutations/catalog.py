"""Reads the mutations from the TOML files in this directory."""

import tomllib
from pathlib import Path

import msgspec

DIRECTORY = Path(__file__).resolve().parent
ROOT = DIRECTORY.parents[1]


class Mutation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One fault.

    Attributes:
        name: The key of its TOML table, which describes the fault.
        guarantee: Title of the section of `docs/reference/guarantees.md` or
            `docs/security/defenses.md` that the fault breaks.
        file: Path from the repository's root.
        old: Text that occurs exactly once in the file.
        new: Its replacement.
        tests: pytest node IDs. Each must fail, for at least one of its parameters.
    """

    name: str
    guarantee: str
    file: str
    old: str
    new: str
    tests: tuple[str, ...]

    def apply(self, root: Path) -> str:
        """Return the mutated content of the file under `root`, without writing it.

        Raises:
            ValueError: If the mutation no longer applies, or its result does not compile.
        """
        try:
            source = (root / self.file).read_text()
            if (count := source.count(self.old)) != 1:
                raise ValueError(f"{self.file} contains the old text {count} times, expected once")
            mutated = source.replace(self.old, self.new)
            compile(mutated, self.file, "exec", dont_inherit=True)
        except (OSError, SyntaxError) as error:
            raise ValueError(f"failed to mutate {self.file}: {error}") from error
        return mutated


def load_mutations() -> list[Mutation]:
    """Return all mutations. Each name starts with its file's, as in `raft/vote-is-not-synced`."""
    return [
        msgspec.convert({"name": f"{path.stem}/{key}", **table}, Mutation)
        for path in sorted(DIRECTORY.glob("*.toml"))
        for key, table in tomllib.loads(path.read_text()).items()
    ]
