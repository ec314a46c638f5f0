"""The package `engine`."""
