"""Scans: the columns of each kind of source, and the parts of it that a job can skip. Start at `factory`.

Directories, footers and table statistics all describe a column as a `ValueRange`, on which `pruning` tests a filter.
A source that plans its own splits receives the filters through `filters`.
"""
