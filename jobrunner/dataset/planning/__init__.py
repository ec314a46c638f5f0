"""The compilation of a dataset's plan to the stage graph of a job. It runs in the submitter, once for each run.

    plan ─► destination ─► schemas ─► optimizer ─► compiler ─► stages
                                                      ├─ on_tables    nodes whose input has a schema
                                                      └─ on_records   all others

    deferred     the job that holds a plan until its submission knows the output and the new files
    destination  the types that the output's table gives to the sources
    schemas      the schema of each node by `type_rules`, and the errors that it shows
    hints        the filters that reach each source
    optimizer    the rules that make a plan cheaper; `pushdown` and `key_filters` are the largest
    estimates    upper bounds on the size of a node; the fields of a side without a schema
    merging      the stages that follow if the rows are merged into a table
    compiler     the choice of operators for each node; `branches` turns chains of operators into stages

Both kinds of operators give the same values in the same order, so the choice affects only speed and types.
"""
