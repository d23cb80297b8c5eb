"""Checks the tests with small faults in the product.

`generated` derives them from the code (`make mutants`). The TOML files here list those that were
written by hand, each with the tests that must catch it (`make listed-mutations`).
"""
