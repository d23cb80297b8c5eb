"""The commands of `hivewire`, one module per command group."""
