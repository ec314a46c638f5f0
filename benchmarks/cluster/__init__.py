"""A running cluster: its latency, its locks, and the load on its masters."""
