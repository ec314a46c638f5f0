"""The commit protocol for object stores, which have no atomic rename.

Files appear one at a time and `_SUCCESS` comes last, so readers must use `open_output` or wait for `_SUCCESS`.

committer.py    the steps of a job; file_committer.py adapts them to a single file
paths.py        layout of the output and staging files
checks.py       validation and capability probing before submission
staging.py      setup and cleanup
attempt.py      output files of one attempt
publish.py      locking, publication and retraction
maintenance.py  `recover` and `gc`
"""
