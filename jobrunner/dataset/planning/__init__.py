"""The compilation of a dataset's plan to the stage graph of a job. It runs in the submitter, when the job is made.

    plan ─► schemas ─► pushdown ─► estimates ─► compiler ─► Job
                                                   ├─ on_tables    nodes whose input has a schema
                                                   └─ on_records   all others

    schemas    the schema of each node, and the errors that it shows
    pushdown   moving filters towards the sources; the columns that each node must give
    estimates  upper bounds on the size of a node; the fields of a side without a schema
    merging    the stages that follow if the rows are merged into a table
    compiler   the choice of operators for each node; `branches` turns chains of operators into stages

Both kinds of operators give the same values in the same order, so the choice affects only speed and types.
"""
