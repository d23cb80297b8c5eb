"""Small faults in safety-critical code, each with the tests that must catch it."""
