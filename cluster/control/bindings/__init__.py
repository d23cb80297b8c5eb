"""Records volume bindings, and decides who may write to or inherit a bound volume (pure)."""
