"""The checks of `hivewire doctor`."""
