"""Gives the services of a stack their volumes and the files of their project."""
