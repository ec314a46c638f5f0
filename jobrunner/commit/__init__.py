"""Output committers: they make the output of a job visible, once.

    set_up ─► open_attempt ─► seal ─►(log: winner)─► ... ─►(log: CommitJob)─► publish ─►(log: committed)─► clean_up
                                                                                │ refused
                                                                                └► retract ─►(log)─► clean_up

The masters decide in their log which attempts win, and which step is due. A worker does the step here, through the
committer that `committer_for(plan)` returns. Anybody may repeat a step, because a process may be paused at any point
and wake up after other jobs have written the same output. Then its next operation finds no source, or an occupied
target; `directory/publish.py` and `object_store/publish.py` say why.

On file systems an output appears by one rename, so readers see the whole output or nothing. While one output replaces
another, there is none for an instant. On object stores files appear one by one, and `_SUCCESS` comes last: read such an
output with `open_output`, or wait for `_SUCCESS`.

This package owns the staging directory, COMMIT.json and _SUCCESS. It must not know of sockets, of which workers are
alive, or of the log and planning.
"""
