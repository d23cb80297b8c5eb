"""The conventions that `stack deploy` and the daemons share (pure)."""
