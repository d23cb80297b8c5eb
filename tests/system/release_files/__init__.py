"""Tests of `make release` and `make audit`. Run them with `make test-release-files`."""
