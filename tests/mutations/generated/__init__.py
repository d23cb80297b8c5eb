"""Generates mutants of the product, and runs the tests that reach each one (`make mutants`).

`operators` rewrites a module so that `switch` can turn on any of its mutants. `campaign` finds the
tests that reach each mutant, and has `server` run them in a `sandbox`. `journal` keeps the results.
"""
