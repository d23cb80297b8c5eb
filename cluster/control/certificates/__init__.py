"""Control loops for certificates and signing keys (pure)."""
