"""Durable storage of a Raft member: log segments and snapshots."""
