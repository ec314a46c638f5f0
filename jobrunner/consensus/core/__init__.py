"""Replication without I/O. The driver uses it through `engine`."""
