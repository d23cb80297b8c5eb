"""The commands behind `make test` and `make check`. See docs/development/testing.md."""
