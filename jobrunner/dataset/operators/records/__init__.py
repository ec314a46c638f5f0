"""The operators on Python values, for datasets whose schema is not known.

    columns        projections, filter by an expression, and explode
    column_folding aggregate, whose groups cross the shuffle as columns
    grouping       map_groups
    transport      taking records to the table operators and back, for sort, shuffle, distinct, join and windows
    summaries      the field names and key types that a stage passes on
    joins          merging the records that a join has matched
    key_reader     reading the key of each record; `key_columns` encodes those of whole chunks
    key_families   finding keys that cannot match or be sorted together
    key_numbers    refusing to group floats with decimals
    folds          the reducers of aggregate, as folds of Python values
    copies         buffering the results of a function
    chunks         the batches of records on which expressions run
    mixed_columns  the fields of a chunk that expressions read, as Arrow arrays
    pruned_columns the fields of JSON records of which only the used paths were decoded
    evaluation     dividing a chunk by the types of those fields
    known_types    keeping the types of columns among Python values, with the help of `float_marks`

Rows give the same values in the same order here as they do in Arrow columns. No result may depend on which records
share a task or a chunk.

A function may yield one mutable object repeatedly, so an operator that buffers records must copy them.
"""
