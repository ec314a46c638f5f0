"""The commit protocol for object stores, which have no atomic rename.

paths.py      layout of the output and staging files
checks.py     validation and capability probing before submission
staging.py    setup and cleanup
attempt.py    output files of one attempt
publish.py    locking, publication and retraction
"""
