"""Runs every search for faults from new random seeds: `make explore MINUTES=N`.

`searches` is the table of searches, each of which draws `jobs`. `budget` decides whose turn it is,
`runner` runs the jobs in a `snapshot` of the working tree, and `report` prints the results.
"""
