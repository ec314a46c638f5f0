"""Execution of user functions, shared by worker slots, the input sampler, `run_inline` and `jobrunner replay`.

    job_code ─► shipping.loading (import the job) ─► map_task or reduce_task ─► shuffle, formats, commit

    inputs           task input and the storage interface
    adapters         the calling of map functions
    results          the writing of results, to outputs or to block files
    user_code        progress tracking and error reports
    ipc              messages between the agent, fork servers and slots
    replay           in-process execution of attempts

The package is independent of masters and scheduling: an `ipc.ExecuteAttempt` message fully describes an attempt.
"""
