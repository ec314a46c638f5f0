"""The support for `resume` that runs inside tasks.

These modules record the files and environment variables that a task reads, so that its output is not reused after they
have changed. They also read map output from a checkpoint.
"""
