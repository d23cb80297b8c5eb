"""`hivewire network flows`: shows who connects to whom, and suggests policies that admit it.

A manager asks each node for its tasks' records (`routes`), names the peers (`parties`), adds the
records up by service (`summary`), and derives labels from the result (`suggestions`).
"""
