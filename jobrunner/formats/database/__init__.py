"""Tables in PostgreSQL, through psycopg, and in SQLite, through the standard library.

    format.py                 the public class Database
    address.py                URLs, table names, and the errors of the drivers
    postgresql.py, sqlite.py  connections

`format.py` and `address.py` import neither pyarrow nor a driver.
"""
