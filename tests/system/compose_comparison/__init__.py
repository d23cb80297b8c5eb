"""Compares the meaning of generated Compose projects with that of `docker-compose config`."""
