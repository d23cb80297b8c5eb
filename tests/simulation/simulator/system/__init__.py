"""A simulated operating system below the standard library. It knows nothing about hivewire."""
