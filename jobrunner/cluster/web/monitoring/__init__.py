"""Prometheus metrics: `metrics` has the exposition formats, and `master_metrics` a master's values."""
