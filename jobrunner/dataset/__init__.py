"""Datasets: lazy chains of operations that compile to the stage graph of one job.

    read_parquet().filter().join() ──► plan: a graph of nodes ──► planning ──► Job ──► results

    in the submitter                             in a task
    sources    read_parquet, from_items ...      operators     the fused chain of a stage; map, filter, the outputs
    dataset    Dataset, GroupedDataset           expressions/  `col("a") + 1`: its tree, its type and its value
    nodes      the operations                    tables/       operators on Arrow batches, for rows with a schema
    scans/     a source's schema, and pruning    records/      operators on Python values, for all other records
    planning/  nodes to stages                   keys, fields  comparing Python values; reading their fields
    results    running, explain(), previews      checks        the conditions for committing the output
    plan, lineage, type_rules  the terms in which a node describes itself
    local_execution            the rule for running a query in this process
    existing_rows              `skip_existing` before its table exists
    windows                    turning the windows in expressions into nodes
    spreading                  the operators that take rows to another stage in order, as when they are spread
    materialized               the stored form of records without a schema

Scheduling, the shuffle, recovery and the commit are those of any job. Operators are pickled with the job. They contain
only the user's functions and options, never a line number or a stage name, so that an unrelated edit of the user's
program does not change their pickles.

May use: `client` and the layers below it. A submitter imports pyarrow and numpy only for a plan with a schema.
Start reading at `dataset.py`.
"""
