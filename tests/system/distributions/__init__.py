"""Tests of the supported systems that differ from the test host: Debian 13, and arm64."""
