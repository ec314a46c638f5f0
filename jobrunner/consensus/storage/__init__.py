"""Durable storage of a member: log segments and snapshots."""
