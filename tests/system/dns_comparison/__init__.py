"""Compares the lookups of a task with those of a program on its host."""
