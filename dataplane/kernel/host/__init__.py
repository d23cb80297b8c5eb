"""Reads and changes the settings that hivewire shares with the rest of the host."""
