"""Builds, uploads and resolves the images of a stack."""
