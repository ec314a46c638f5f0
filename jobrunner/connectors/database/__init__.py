"""Tables in PostgreSQL, through psycopg, and in SQLite, through the standard library.

    format.py                 the public class Database
    output.py                 the internal output format that replaces Database in a plan
    address.py                URLs, table names, and the errors of the drivers
    postgresql.py, sqlite.py  connections
    reading.py                splits, and the tasks that read them
    read_ahead.py             the thread and the file that take rows faster than a task uses them
    source.py                 the interface for reading; the choice of column types and split ranges
    *_source.py               the types and the SQL of each database
    postgresql_binary.py      the decoder of COPY's binary format
    writing/                  the conversion of rows for output
    commit/                   the transactions that publish those rows exactly once
    driver.py                 reading any other database, through a DB-API or ADBC connection

`format.py`, `output.py` and `address.py` import neither pyarrow nor a driver.
"""
