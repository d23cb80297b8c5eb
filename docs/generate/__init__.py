"""Generates the reference pages that are derived from the code. Run it with `make reference`.

The pages are committed so that they can be read on GitHub. Their content must not depend on the
user, the host, the terminal or the Python version. `tests/unit/test_reference.py` fails if a page
is out of date, and checks the support matrices against the behavior of the code.
"""
