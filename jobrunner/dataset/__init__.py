"""Datasets: lazy chains of operations that compile to the stage graph of one job.

    read_parquet().filter().join() ──► plan ──► rules ──► lowering ──► a job's stages, which run operators

    api/          what users call: Dataset, its sources, and the actions that run it
    loads/        planning with the output in view: a table's columns, and the files that are new to it
    lowering/     the choice of operators for each node, and their division into stages
    rules/        the optimizer, with one module for each rule
    operators/    what runs in a task, on Arrow batches or on Python values
    plan/         the graph of operations, and what is known about each of them
    scans/        a source's schema, and the files and columns that it can skip
    expressions/  `col("a") + 1`: its tree, its type and its value

`.importlinter` keeps them in this order. Scheduling, the shuffle, recovery and the commit are those of any job.

May use: `client` and the layers below it. A submitter imports pyarrow and numpy only if its plan needs them.
Start reading at `api/dataset.py`.
"""
