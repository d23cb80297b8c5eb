"""End-to-end tests with the Docker CLI, the Docker SDK and hivewire's CLI."""
