"""Durable storage of one member of a consensus group: log segments and snapshots."""
