"""TPC-H, pipelines that mix tables with Python, and selective reads.

    sides.py ──runs──► queries.py         datasets
       │               polars_queries.py  Polars
       │               workloads.py       SQL, for DuckDB
       ├─► data.py     writes the tables
       └─► answers.py  compares the outputs

`large.py` runs some of the queries on more data than fits in memory.

Each side has its own module, so that a timed process imports only what its side needs.

The queries are derived from TPC-H, with its validation parameters. The times are not comparable to official results.
"""
