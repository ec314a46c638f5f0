"""Output committers, which make a job's output visible exactly once.

    set_up ─► open_attempt ─► seal ─►(log: winner)─► ... ─►(log: CommitJob)─► publish ─►(log: committed)─► clean_up
                                                                                └ refused ─► retract ─►(log)─► clean_up

The masters' log determines the winning attempts and the next step, which a worker runs. Every step is idempotent,
because a process may pause at any point and resume after other jobs have written the same output.
To seal is to make an attempt's files durable. To retract is to undo a failed publication and prevent any later one.

Each protocol commits with one atomic operation, and has its own `committer.py` and `maintenance.py`:

    directory/      local file systems, NFS and HDFS: the rename of a directory
    object_store/   S3, GCS and other stores: the creation of _SUCCESS

    committer.py, registry.py                   the interface, and the choice of a committer for an output
    manifest.py, listing.py                     COMMIT.json, _SUCCESS, and the file listings of attempts
    open_output.py, reader.py, bad_records.py   reading and verifying a committed output
    maintenance.py, recovery.py                 `verify`, `recover` and `gc`, and what they need from a committer
    nesting.py, file_systems.py                 the checks for nested outputs, and for mounts that cannot commit

May use: `protocol`, `data` and `support`. It knows nothing of worker liveness, the replicated log or planning.
Start reading at `committer.py`.
"""
