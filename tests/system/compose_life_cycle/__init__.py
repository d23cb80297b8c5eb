"""Compares what containers see under `hivewire stack deploy` and under Docker Compose."""
