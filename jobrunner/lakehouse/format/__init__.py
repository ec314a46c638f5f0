"""What all tables with versions share. A connector handles the metadata, and this package handles the data files.

    submitter    LakehouseTable.load() ─► TableSnapshot ─► scan() for the files to read, layout() for the schema
    tasks        scan.py reads the splits, and writer.py writes files that fit the layout. Neither needs a library
    publisher    lakehouse/commit/ ─► TableSnapshot.commit()

    formats.py          the base classes of a table format and its source, which plug-ins also use
    parquet_source.py   the source of the built-in tables; selection.py skips files and row groups
    parquet_sink.py     their sink
    output.py           the internal output format that replaces those classes in a plan
    table.py            the interfaces of a sink and a table, and the values that plans store; also scan_file.py
    equality_deletes.py the rows whose keys a delete file lists
    increments.py       the rows appended since a version
    evolution.py        the schema that a table has after a job with `schema_mode`
    merging.py          the key ranges that let a merge skip files
    schemas.py          the Arrow types that tables can store, and field ids

Only `formats.py`, `parquet_*.py`, `output.py`, `scan_file.py` and `table.py` may be imported without pyarrow.
"""
