"""Vectorized operations on Arrow columns: partition, sort, group and fold."""
