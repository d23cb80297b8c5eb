"""Plans a `stack restore`, and decides its steps (pure). See `docs/design/volumes.md`."""
