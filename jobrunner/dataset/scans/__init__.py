"""The package `scans`."""
