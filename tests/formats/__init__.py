"""The record of each release's formats, in `tests/data/releases/VERSION`.

`make formats` writes the record of the current version, and `tests/unit/formats` checks the code
against all records. See `docs/development/formats.md`.
"""

from pathlib import Path

RECORDS = Path(__file__).parents[1] / "data/releases"
REVIEWED_CHANGES = Path(__file__).with_name("reviewed_changes.toml")
SCHEMA_FILE = "schema.yaml"
SAMPLES_FILE = "samples.tar.gz"
CLUSTER_FILE = "cluster.tar.gz"


def recorded_versions() -> list[str]:
    return sorted(path.name for path in RECORDS.iterdir())
