"""Single costs from which docs/reference/scale.md extrapolates."""
