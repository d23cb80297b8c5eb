"""The components that run only on managers."""
