"""The compilation of a dataset's plan to the stage graph of a job. It runs in the submitter, once for each run.

    plan ─► destination ─► schemas ─► optimizer ─► compiler ─► stages
                                                      ├─ on_tables    nodes whose input has a schema
                                                      └─ on_records   all others; `on_packed` sorts and joins them

    deferred     postponing compilation until submission, when the output and the new files are known
    loads        the steps that a load accepts, also after `skip_existing`; `new_files` chooses its files
    destination  reading the sources with the column types of the output table
    schemas      the schema of each plan node, with errors for wrong names and types
    hints        the filters that reach each source
    optimizer    the rules that make a plan cheaper, such as reading only the columns that it uses
    pushdown     the rule that moves filters; `key_filters` adds those that one side of a join implies for the other
    struct_fields  the rule that lets sources skip unused nested fields
    estimates    upper bounds on the size of a node
    arrangements whether a window can use the shuffle and the sort of an earlier one
    skew         the windows and distinct counts whose hot keys are divided among tasks
    spreading    where rows are spread over many tasks, for an expensive function or a join that multiplies them
    shared_sources  one stage for the many sources of a union
    rescans      which scans of a source repeat another, so that its rows count as read once
    merging      the stages that follow if the rows are merged into a table
    field_tracking  where tasks record the field names of records, so that a misspelled name is detected
    known_types  the column types to keep where rows with a schema meet records without one
    column_metadata  the Arrow metadata that a result's columns inherit
    compiler     the choice of operators for each node; `branches` turns chains of operators into stages

An analysis asks what a node says about itself (`plan.Node`). Only rewrites and the choice of operators test its class.
Table and record operators give the same results, apart from the exceptions in `docs/reference/datasets.md`.
"""
