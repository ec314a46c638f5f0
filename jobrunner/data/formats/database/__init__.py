"""Tables in PostgreSQL, through psycopg, and in SQLite, through the standard library.

    format.py                 the public class Database
    output.py                 the format with which tasks write, which a plan stores instead of Database
    address.py                URLs, table names, and the errors of the drivers
    postgresql.py, sqlite.py  connections
    reading.py                splits, and the tasks that read them
    source.py                 what reading needs from a database; the choice of types, and of ranges
    *_source.py               the types and the SQL of each database
    postgresql_binary.py      the decoder of COPY's binary format

`format.py`, `output.py` and `address.py` import neither pyarrow nor a driver.
"""
