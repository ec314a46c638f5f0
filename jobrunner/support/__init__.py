"""The package `support`."""
