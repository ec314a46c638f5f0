"""Daemons and commands that start without importing jobrunner again."""
