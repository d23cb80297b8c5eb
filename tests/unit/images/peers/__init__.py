"""Tests of fetching images from other nodes."""
