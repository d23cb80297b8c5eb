"""Benchmark output, the results file, and the table and chart that are generated from it."""
