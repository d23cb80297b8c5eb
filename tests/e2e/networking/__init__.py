"""End-to-end tests of networking."""
