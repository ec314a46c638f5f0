"""Execution of user functions, shared by worker slots, the input sampler, `run_inline` and `jobrunner replay`.

    job_code ─► shipping.loading (import the job) ─► map_task or reduce_task ─► shuffle, formats, commit

    inputs           task input and the storage interface
    adapters         calls of map functions
    results          writes results to outputs or to block files
    progress         reports progress between calls
    cursor           the place of the current record in the input
    user_code        error reports; `unawaited` and `interrupts` raise errors of their own
    record_errors    `on_error` and `retries` for the calls of a function. The masters retry whole tasks
    bad_results      `on_error` for the results that cannot be converted or written
    isolated_calls   calls in a child process, for `timeout` and after a crash; `temporary_files` cleans up after them
    result_buffer    the memory in which such a child returns its results
    pool_children    loads the job in the processes that a task starts with multiprocessing or joblib
    finished_work    reuses an earlier result if there is one, and stores the attempt's result for later reuse
    finished_parts   copies or converts the files of such a result; `local_parts` keeps those of an inline run
    slow_functions   finds a function that should have `expensive=True`
    ipc              messages between the agent, fork servers and slots
    replay           in-process execution of attempts

There is one calling convention. A *stage function* is called once with the task's whole input, returns an iterator,
and declares the form of both (see `functions/traits.py`). Adapters convert all other functions to this convention.

The package is independent of masters and scheduling: an `ipc.ExecuteAttempt` message fully describes an attempt.
"""
