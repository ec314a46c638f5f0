"""Write arbitration: worker sessions, the winner of each output partition, named locks, and the key-value store.

    register ──► SessionTable ──ended──► its attempts are lost
    seal     ──► LockTable: the winner of (job, stage, partition), and the one live job of each output path
    client   ──► LockService: sessions, named locks with fencing tokens, keys with revisions

`sessions` holds the worker and client session tables, and `table` the LockTable. `service` combines `named_locks` and
`kv`, subject to `limits`.

All masters apply the same operations in log order, with the same result. Lease expiry takes effect only through a log
entry. This package must not depend on tasks, scheduling, clocks or sockets.
"""
