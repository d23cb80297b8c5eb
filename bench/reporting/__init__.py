"""Benchmark output, the results file, and the table and chart that are generated from it.

Modules:
    output: Printing results in a form that machines find again.
"""
