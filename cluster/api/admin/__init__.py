"""Administrative routes under `/hivewire`, and `/metrics`."""
