"""Exactly-once writes to a table in PostgreSQL or SQLite.

    attempts ──► staging: the bytes of each part ──► one transaction: the job's row, and the winners' rows ──► the table

_jobrunner_jobs           a row for each job that runs or has committed; in PostgreSQL, in the table's schema
_jobrunner_staging_JOB    PostgreSQL's staging area, an unlogged table
FILE-jobrunner-JOB/       SQLite's staging area, a directory, so that tasks never lock the database

A part is one attempt's output. The staging area is also the job's sentinel: a worker that sees it has reached the right
database. Only the submitter creates the staging area, so no stale attempt can write after cleanup.

committer.py    the steps of a job, and validation
protocol.py     the transactions that publish or abort a job, and cleanup
merging.py      the statements of the mode "merge"
loads.py        the record of incremental loads; destination.py shows it to the submitter
session.py      what the protocol needs from a database; postgresql.py and sqlite.py implement it
maintenance.py  `recover` and `gc`
"""
