"""The conversion of rows for a database table, in tasks. `../commit/` stages and publishes the results.

    record batch ──► postgresql_values or sqlite_values ──► RowBlock ──► staged part ──► read_blocks ──► the table

A value is converted exactly or refused, because a server would round or truncate many of them without an error.

    parts.py               the table that a job writes, and the layout of a part
    writer.py              the checks of a schema, and the RowWriter
    postgresql_values.py   column types, and the CSV for COPY
    sqlite_values.py       column types, and the values to bind
    texts.py               the text forms that both share
"""
