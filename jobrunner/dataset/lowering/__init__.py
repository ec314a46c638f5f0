"""The choice of operators for each node of a plan, and their division into stages. It runs once for each run.

    compiler     visits the nodes, and asks one of these modules for the operators of each
    joins, aggregates, sorts, windows, map_groups   one operation each, for tables and for records side by side
    on_tables    the other operations on rows with a schema, and the pending sort of such rows
    on_records   the other operations on Python values
    packing      the base of the planners whose records use the operators of tables
    merges       the stages that follow if the rows are merged into a table
    branches     stages under construction

    arrangements    whether a window can use the shuffle and the sort of an earlier one
    spreading       where rows are spread over many tasks, for an expensive function or a join that multiplies them
    shared_sources  one stage for the many sources of a union
    equal_stages    one stage for the work that the rounds of a loop repeat
    rescans         which scans of a source repeat another, so that its rows count as read once
    field_tracking  where tasks record the field names of records, so that a misspelled name is detected
    known_types     the column types to keep where rows with a schema meet records without one

Table and record operators give the same results, apart from the exceptions in `docs/reference/datasets.md`.
"""
