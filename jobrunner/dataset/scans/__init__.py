"""The columns of each kind of source, and how little of it a job must read. Start at `factory`.

Directories, footers and table statistics all describe a column as a `ValueRange`, on which `pruning` judges a filter.
A database gets the columns and filters as SQL instead.
"""
