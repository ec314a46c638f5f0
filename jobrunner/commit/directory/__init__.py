"""The commit protocol for file systems with atomic directory renames, including HDFS.

paths.py                 layout of the output and the staging directory
checks.py                validation before submission
staging.py               setup and cleanup
attempt.py               output files of one attempt
publish.py               publication and retraction
disk.py, hdfs_disk.py    file operations on POSIX file systems and on HDFS
"""
