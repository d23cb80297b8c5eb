"""Generates mutants of the product, and runs the tests that reach each one (`make mutants`).

`operators` rewrites a module so that `switch` can turn on any of its mutants. `campaign` finds the
tests that reach each mutant, and has `server` run them in a `sandbox`. `journal` keeps the results.

One copy has all mutants, so that none needs a compilation. A run without a mutant notes each switch
that would have changed a value, which selects fewer tests than line coverage. A test counts only
if, in a process of its own, it fails with the mutant and passes without it.
`cluster/linux/syscalls.py` is never mutated, because the sandbox is built with it.

mutmut skips module-level code and most decorated functions, and neither forces an `if` nor deletes
a call. Cosmic Ray starts the whole test command for each mutant. Neither confines a mutant.
"""
