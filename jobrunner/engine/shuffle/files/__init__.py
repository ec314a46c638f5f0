"""Shuffle data at rest: block files, sorted runs and merging."""
