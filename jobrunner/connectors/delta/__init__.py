"""Delta Lake tables. deltalake handles the log; `lakehouse.format` and `lakehouse.commit` do the rest.

format.py        the public class Delta and its sink, which import neither pyarrow nor deltalake
log.py           snapshots and commits
history.py       the commits since a version, for incremental reads
transactions.py  application transactions that outlast every checkpoint
statistics.py    the statistics that a commit records for a file
file_ranges.py   the ranges of values that recorded statistics imply
"""
