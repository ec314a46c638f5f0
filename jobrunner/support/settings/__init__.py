"""The package `settings`."""
