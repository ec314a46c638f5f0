"""Loads into tables with versions, such as Delta and Iceberg: all that does not depend on the table's format.

    loads/     which input is new, for `incremental`
    commit/    the transaction that publishes a job exactly once, and the maintenance of what jobs leave
    format/    the interfaces of a table, and the reading and writing of its data files

Connectors build on this package. The runner never imports it, and reaches it only through the names in its registries.

May use: `client` and all that is below it. Only `loads/` uses `client` and `engine`.
Start reading at `format/table.py`, and then `commit/protocol.py`.
"""
