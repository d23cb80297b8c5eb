"""Real applications on clusters with default timers; run by `make test-applications`."""
