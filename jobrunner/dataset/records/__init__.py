"""The operators on Python values, for datasets whose schema is not known.

    columns        projections, filter by an expression, and explode
    grouping       aggregate, map_groups, distinct and sort
    joins          shuffle and broadcast joins
    key_reader     reading the keys for grouping and joins
    folds          the reducers of aggregate; `chunk_folding` runs the common ones in Arrow
    chunks         the batches of records on which expressions run
    mixed_columns  the fields of a chunk that expressions read, as Arrow arrays
    evaluation     dividing a chunk by the types of those fields
    known_types    keeping the types of columns among Python values, with the help of `float_marks`

Rows give the same values in the same order here as they do in Arrow columns. No result may depend on which records
share a task or a chunk.

A function may yield one mutable object repeatedly, so an operator that buffers records must copy them.
"""
