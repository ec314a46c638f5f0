"""Loads: the planning that depends on the output, and on what earlier runs have written to it.

deferred           postponing compilation until submission, when the output and the new files are known
destination        reading the sources with the column types of the output table
incremental        the steps that an incremental load accepts, also after `skip_existing`
new_files          the filters that choose its files
file_filters       the filters that leave out rows of its files
partition_filters  the filters that leave out partitions of its tables
existing_rows      `skip_existing` before its table exists
"""
