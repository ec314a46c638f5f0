"""Runners for the examples in the documentation."""
