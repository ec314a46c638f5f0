"""Reading and comparing the outputs of the sides."""

import math
from pathlib import Path

from benchmarks.tables.tpch.workloads import LARGE_RESULTS, SORTED_BY

Answer = list[tuple[object, ...]]


def read_answer(query: str, output: Path) -> Answer:
    """Return the sorted column names, and then the sorted rows, or a checksum if there are many."""
    import duckdb

    database = duckdb.connect()
    database.sql("set enable_progress_bar = false")
    files = f"read_parquet('{output}/**/*.parquet', filename = true, file_row_number = true)"
    database.sql(f"create view answer as from {files}")
    types = dict(database.sql("select column_name, column_type from (describe answer)").fetchall())
    names = tuple(sorted(types.keys() - {"filename", "file_row_number"}))
    if query not in LARGE_RESULTS:
        return [names, *database.sql(f"select {', '.join(names)} from answer order by all").fetchall()]
    values = []
    for name in names:
        if types[name].startswith("DECIMAL"):
            values.append(f"{name}::decimal(18, 2)")
        else:
            values.append(name)
    checksum = database.sql(f"select count(*), sum(hash(concat_ws('|', {', '.join(values)}))) from answer").fetchall()
    if query in SORTED_BY:
        checksum += database.sql(_descents(SORTED_BY[query])).fetchall()
    return [names, *checksum]


def _descents(key: str) -> str:
    """Return SQL that counts the rows that are out of order. Files may have any names if their ranges are disjoint."""
    return f"""
        select count(*) from (
            select {key} < lag({key}) over (order by low, high, filename, file_row_number) as descends from (
                select {key}, filename, file_row_number, min({key}) over file as low, max({key}) over file as high
                from answer window file as (partition by filename)))
        where descends"""


def is_same(found: object, expected: object) -> bool:
    """Compare answers, rows or values. Quotients may differ slightly, because some engines keep only six places."""
    if isinstance(found, list | tuple) and isinstance(expected, list | tuple):
        return len(found) == len(expected) and all(map(is_same, found, expected))
    if found is None or expected is None:
        return found is expected
    if isinstance(found, float) or isinstance(expected, float):
        return math.isclose(found, expected, rel_tol=1e-9, abs_tol=1e-6)
    return found == expected
