"""Datasets: lazy chains of operations that compile to the stage graph of one job.

    read_json().filter().join() ──► plan: a graph of nodes ──► compiler ──► Job ──► results

    in the submitter                           in a task
    sources    read_text, from_items ...       operators   the fused chain of a stage; map, filter, limit ...
    dataset    Dataset, GroupedDataset         keys        reading and comparing keys; the encoding for sort()
    plan       the nodes                       records     the operators on Python values
    compiler   nodes to stages                 fields      reading fields by name
    estimates  sizes and fields of sources
    results    running, explain(), previews

This package has no engine of its own: scheduling, the shuffle, recovery and the commit are those of any job.

Operators ship with the job. They hold only the user's functions and options, and never a line number or a stage name,
so that an edit elsewhere does not change them. Submitters import them, so they import pyarrow and numpy lazily.
"""
