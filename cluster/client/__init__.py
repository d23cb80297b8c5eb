"""Client for the Docker Engine API, used by the CLI and by local clusters."""
