"""Output committers, which make a job's output visible exactly once.

    set_up ─► open_attempt ─► seal ─►(log: winner)─► ... ─►(log: CommitJob)─► publish ─►(log: committed)─► clean_up
                                                                                │ refused
                                                                                └► retract ─►(log)─► clean_up

The masters' log determines the winning attempts and the next step, which a worker runs through `committer_for(plan)`.
Every step is idempotent, because a process may pause at any point and resume after other jobs have written the same
output. Its next operation then finds the source missing or the target occupied; see the `publish.py` modules.

On file systems, one atomic rename publishes the output; during a replacement the output is briefly absent. On object
stores, files appear one at a time and `_SUCCESS` comes last, so read with `open_output` or wait for `_SUCCESS`.

    committer.py    the committer interface and the built-in committers, which use directory/ and object_store/
    registry.py     committers by name, and the choice of one for an output
    table/          the committer for Delta and Iceberg tables
    database/       the committer for PostgreSQL and SQLite
    nesting.py      the check that a new output is not inside another one, or inside a table
    manifest.py     COMMIT.json and _SUCCESS
    listing.py      file listings of attempts that write partitions
    concurrency.py  operations on many files at once
    reader.py       reading and verifying a committed output; open_output.py has `open_output`
    recovery.py     `recover` and `gc`, which need no masters

This package must not depend on networking, worker liveness, the replicated log or planning.
"""
