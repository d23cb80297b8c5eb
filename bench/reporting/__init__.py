"""Benchmark output, the results file, and the table and chart that are generated from it.

Modules:
    output: Prints measurements as lines that `python -m bench` parses into the results file.
    page: Generates the table and the chart in `docs/reference/benchmarks.md` from the results.
    results: The results file, `bench/results.json`, which holds the latest value of each published
        metric.
"""
