"""The operators: what runs in the tasks of a dataset.

    chain         Operator, and the fused chain of a stage
    functions     map, filter and the other operators that call a user's function
    output        the last operator of a final stage
    tables/       operators on Arrow batches, for rows with a schema
    records/      operators on Python values, for all other records
    keys, fields  comparing Python values; reading their fields
    origins       tracing a row back to its place in the input
    spreading     taking rows to another stage in order
    checks        the conditions for committing the output
    materialized  the stored form of records without a schema

Operators are pickled with the job. They contain only the user's functions and options, never a line number or a stage
name, so that an unrelated edit of the user's program does not change their pickles.
"""
