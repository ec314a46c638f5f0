"""Datasets: lazy chains of operations that compile to the stage graph of one job.

    read_parquet().filter().join() ──► plan: a graph of nodes ──► planning ──► Job ──► results

    in the submitter                             in a task
    sources    read_parquet, from_items ...      operators   the fused chain of a stage; map, filter, the outputs
    dataset    Dataset, GroupedDataset           tables/     operators on Arrow batches, for rows with a schema
    plan       the nodes                         records/    operators on Python values, for all other records
    scans      the schema of a source, and       keys        reading the keys of Python values, and their order
               how little of it to read          fields      reading their fields
    planning/  nodes to stages
    results    running, explain(), previews
    display    tables for a terminal

This package has no engine of its own: scheduling, the shuffle, recovery and the commit are those of any job.

Operators ship with the job. They hold only the user's functions and options, and never a line number or a stage name,
so that an edit elsewhere does not change them. A submitter imports pyarrow and numpy only for a plan with a schema.
"""
