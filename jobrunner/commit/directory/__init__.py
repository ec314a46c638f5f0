"""The commit protocol for file systems with atomic directory renames, including HDFS.

One rename publishes the output. During a replacement, the output is briefly absent.

committer.py             the steps of a job; hdfs_committer.py adapts them to HDFS
file_committer.py        the steps of a job that writes a single file
paths.py                 layout of the output and the staging directory
checks.py                validation before submission
staging.py               setup and cleanup
attempt.py               output files of one attempt
publish.py               publication and retraction
replacement.py           the protection that a new output takes from the old one
maintenance.py           `recover` and `gc`
disk.py, hdfs_disk.py    file operations on POSIX file systems and on HDFS
"""
