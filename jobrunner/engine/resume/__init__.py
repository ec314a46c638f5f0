"""Keeps the output of finished tasks, called *finished work*, so that later attempts need not compute it again.

    attempt finishes ──► its files and a record ──► a store: this disk, another worker's, or the checkpoint
    --resume: records + fingerprints ──► `matching` ──► the plan names a record for each reusable task
    lost or drained worker: the masters tell the next attempt which earlier attempt to copy

A run and the runs that resume it form a lineage, which is one directory in each store:

    SCOPE.ID/                          SCOPE hashes the user and the output. IDs sort by time
        RUN.ENVIRONMENT.jsonl          a journal: the run, the worker's environment, and a record for each task
        RUN.TOKEN.jsonl                in a checkpoint, each record is an object of its own
        JOB.expensive                  lists the files that a full disk must not cost
        RUN.TOKEN.N                    the files of an attempt; locally, hard links where possible

`records` defines the journals, `stores` reads and writes them, `signing` derives the key that signs a checkpoint,
`matching` decides what a run may reuse, `upgrades` when an upgrade stops it, and `retention` deletes work.
Submitters use these modules through `submitter/`, and attempts through `runtime/finished_work.py`. Any new field of a
plan is part of the fingerprint, unless `submitter/job_fingerprints.py` lists it as irrelevant.

This package runs no user code and never decodes rows.
"""
