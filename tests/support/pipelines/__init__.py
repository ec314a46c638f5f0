"""A differential fuzzer for datasets: random pipelines over random tables, compared with DuckDB.

    tables.py, expressions.py ──► steps.py ──► scripts.Pipeline ──► comparison.py ──► __main__.py

A pipeline is generated as a Python script, so a difference comes with the code that shows it. Each step also runs at
once in DuckDB, as SQL that follows our rules. The script then runs twice: as it is, and with `.map(lambda row: row)`
inserted, which moves the operations to Python values.
"""
