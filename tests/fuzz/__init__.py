"""Coverage-guided fuzzing (atheris) of all decoders of untrusted input: `make fuzz`.

Modules:
    __main__: fuzzes the targets in sequence, each in a separate process
    targets: the fuzz targets, their seeds and their invariants
    worker: fuzzes one target until the time is up or an input fails

`found/TARGET/` holds inputs that once broke a target; `tests/unit/test_fuzz_targets.py` runs every
target on its seeds, on these inputs and on mutations of both, to prevent regressions.
"""
