"""Delta Lake and Iceberg tables. deltalake and pyiceberg handle the metadata; jobrunner handles the Parquet files.

    submitter    LakehouseTable.load() ─► TableSnapshot ─► scan() for the files to read, layout() for the schema
    tasks        scan.py reads the splits, and writer.py writes files that fit the layout. Neither needs the libraries
    publisher    commit/lakehouse/ ─► TableSnapshot.commit()

    formats.py          the base classes of a table format, its source and its sink, which plug-ins also use
    delta.py            the format Delta and its sink; iceberg.py has the same for Iceberg
    parquet_tables.py   the source and sink that both share; selection.py skips files and row groups
    output.py           the internal output format that replaces those classes in a plan
    table.py            the interface to a table, and the values that plans store
    delta_log.py        the implementation on deltalake
    iceberg_catalog.py  the implementation on pyiceberg, with the other iceberg_*.py and catalog_requests.py
    increments.py       the rows appended since a version, with delta_history.py and iceberg_history.py
    evolution.py        the schema that a table has after a job with `schema_mode`
    merging.py          the key ranges that let a merge skip files
    schemas.py          the Arrow types that tables can store, and field ids

Only the formats, `parquet_tables.py`, `output.py` and `table.py` may be imported without pyarrow and the libraries.
"""
