"""Exactly-once commits to Delta and Iceberg tables. Files never move: one table transaction makes them visible.

TABLE/[data/]JOB/day=.../part-00000-TOKEN.parquet   the files of all attempts
TABLE/_jobrunner/table/staging/JOB/SUBMITTED        the table's address; seeing it proves that a worker has access
                                   GATE             exists while the job may start a transaction
                                   COMMIT.json      the winners; written before the first transaction
                                   transactions/    a file for each state that a transaction has reached
                                   attempts/        each attempt's start marker, file listing and what a merge has read
TABLE/_jobrunner/table/commits/JOB.json             the manifest of a committed job
TABLE/_jobrunner/table/loaded/                      the record of the files that incremental sources have loaded

committer.py    the steps of a job, and validation
protocol.py     the transactions that publish or abort a job, and cleanup
keys.py         how a table remembers the `job_id` of each job
loaded_files.py the record of loaded files
directory.py    the file operations, on a local disk or an object store
protection.py   the mode, group and ACL of new data files
merges.py       the files that a merge searches, and its conflicts with other writers
terms.py        what a load asks of its commit
destination.py  what the submitter of an incremental load asks of its table
trials.py       the mark of a table that a trial run has created
new_keys.py     the conflicts of an append after `skip_existing`
discovery.py    the table that a URL names
compaction.py, maintenance.py, reading.py, verification.py   `compact`; `recover` and `gc`; `open_output`; `verify`
"""
