"""The rules that `cluster.control.problems` applies, by the subject of their problems (pure)."""
