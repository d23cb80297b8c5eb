"""Tests of `hivewire import`."""
