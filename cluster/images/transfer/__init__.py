"""Moves images into and out of the store without pulling them."""
