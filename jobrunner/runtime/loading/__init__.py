"""Loads a job in the process that runs it: modules, the submitter's values, packages and side files."""
