"""TPC-H, pipelines that mix tables with Python, and selective reads: datasets compared with DuckDB, Polars and Daft.

    __main__.py ──starts──► timed.py ──runs──► queries.py         datasets with expressions
       │                                       row_queries.py     datasets with row functions
       ├─► data.py      writes the tables      polars_queries.py  Polars
       └─► answers.py   compares outputs       workloads.py       SQL, for DuckDB and Daft

Each side has its own module, so that a timed process imports only what its side needs.

The queries are derived from TPC-H, with its validation parameters. The times are not comparable to official results.
"""
