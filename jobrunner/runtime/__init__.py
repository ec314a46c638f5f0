"""Execution of user functions, shared by worker slots, the input sampler, `run_inline` and `jobrunner replay`.

    job_code ─► loading/ (import the job) ─► map_task or reduce_task ─► shuffle, formats, commit

    inputs           task input and the storage interface
    user_code        progress tracking and error reports
    finished_work    keeping and reuse of results, with `opened_files`
    random_numbers   per-task seeding
    ipc              messages between the agent, fork servers and slots
    replay           in-process execution of attempts

The package is independent of masters and scheduling: an `ipc.ExecuteAttempt` message fully describes an attempt.
"""
