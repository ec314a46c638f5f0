"""Conversions between Python values and Arrow columns.

    input records ──► batches ──┐
    rows ───────────────────────┼──► rows.column_of ──► batches of input, or row_buffer ──► part files
    pairs ──────────► pairs ────┘

row_buffer      holds rows until the schema of their part is known, with `spool` for what does not fit in memory
known_columns   the conversion of rows to the column types of an output table, whose schema may evolve
file_sizes      the division of a part into several files
batches, pairs  the choice of Arrow types for input records, and for pairs in formats such as Parquet
types           the restoration of Python values when output is read back
text_types      the types of columns of text, such as CSV fields, and their conversion
notations       numbers and dates as people write them
json_columns    columns of a declared type from JSON values
items           Python values as the input of a job
"""
