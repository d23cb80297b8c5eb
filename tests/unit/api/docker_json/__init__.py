"""Tests of `cluster.api.docker_json`."""
