"""Tests of loading, saving and pushing images."""
