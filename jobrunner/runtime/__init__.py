"""Runs user functions. Worker slots, the input sampler, `run_inline` and `jobrunner replay` all use this package.

    job_code ─► loading/ (import the job) ─► map_task or reduce_task ─► shuffle, formats, commit

The package knows nothing of masters or scheduling: an `ipc.ExecuteAttempt` message holds all that an attempt needs.
"""
