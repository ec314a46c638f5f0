"""`cache=`: the answers of a function, kept by its arguments in a directory that any number of jobs share.

    submitter   code ─► guard ─► URL/_code/ID.json                        which directory has this code's answers
    tasks       steps ─► answers ─┬─► store ─► URL/ID/*.parquet           hits, and answers that are paid for
                                  ├─► calls ─► the user's function        misses
                                  └─► notes ─► URL/_failed/JOB/           failures, for the reruns of one job

    options      the arguments of `map` and `apply`, and what the guard adds to them
    code, guard  the fingerprint of a function, and its comparison with that of the stored answers
    steps        the operators, which spread rows by key, add their answers and restore the order
    answers      one attempt's choice between a hit, a call and a bad record
    calls, reads the calls, and the refusal of those that do or read what a hit would lack
    encoding     keys and answers as bytes
    store        looking up, adding and merging answers, in `tables` that `files` names and a `directory` holds
    contents     all answers of a cache, for `jobrunner head`

The runner does not import this package. `lowering/cached_calls.py` plans its stages.
"""
