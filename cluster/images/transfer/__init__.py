"""Moves images into and out of the store without pulling them.

Modules:
    importer: Verifies staged images and adds them to the store: the only way in besides a pull.
"""
