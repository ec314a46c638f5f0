"""The ten group-by and five join questions of the H2O db-benchmark, from Parquet to Parquet.

The data follows that benchmark's description: 100 small groups, no missing values, and no order. Its keys are plain
text and integers. The right sides of the joins have a millionth, a thousandth and all of the rows, and nine in ten keys
match.
"""

import math
from pathlib import Path

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Side, Trial

_GROUPS = 100
_GROUP_ROWS = 122_880  # Of a row group, as DuckDB writes them.
_KEYS = ["id1", "id2", "id3", "id4", "id5", "id6"]
_JOINS = {
    "j1": ("small", "id1", "inner"),
    "j2": ("medium", "id2", "inner"),
    "j3": ("medium", "id2", "left"),
    "j4": ("medium", "id5", "inner"),
    "j5": ("big", "id3", "inner"),
}
_QUERIES = {
    "g1": "select id1, sum(v1) from groups group by all",
    "g2": "select id1, id2, sum(v1) from groups group by all",
    "g3": "select id3, sum(v1), avg(v3) from groups group by all",
    "g4": "select id4, avg(v1), avg(v2), avg(v3) from groups group by all",
    "g5": "select id6, sum(v1), sum(v2), sum(v3) from groups group by all",
    "g6": "select id4, id5, quantile_cont(v3, 0.5), stddev(v3) from groups group by all",
    "g7": "select id3, max(v1) - min(v2) from groups group by all",
    "g8": "select id6, unnest(max(v3, 2)) from groups group by id6",
    "g9": "select id2, id4, pow(corr(v1, v2), 2) from groups group by all",
    "g10": f"select {', '.join(_KEYS)}, sum(v3), count(*) from groups group by all",
    **{name: f"from x {how} join {table} using ({key})" for name, (table, key, how) in _JOINS.items()},
}


def generate(directory: Path, rows: int) -> None:
    import numpy as np
    import pyarrow as pa
    import pyarrow.compute as pc
    import pyarrow.parquet as pq

    rng = np.random.default_rng(108)

    def up_to(largest: int) -> np.ndarray:
        return rng.integers(1, largest + 1, rows, np.int32)

    def labels(numbers: np.ndarray, digits: int = 1) -> pa.Array:
        return pc.binary_join_element_wise("id", pc.utf8_lpad(pa.array(numbers).cast("string"), digits, "0"), "")

    def write(name: str, columns: dict, measure: str) -> None:
        measures = rng.uniform(0, 100, len(columns["id1"])).round(6)
        table = pa.table(columns | {measure: measures})
        pq.write_table(table, directory / f"{name}.parquet", row_group_size=_GROUP_ROWS)

    texts = [labels(up_to(_GROUPS), 3), labels(up_to(_GROUPS), 3), labels(up_to(rows // _GROUPS), 10)]
    numbers = [up_to(_GROUPS), up_to(_GROUPS), up_to(rows // _GROUPS)]
    write("groups", dict(zip(_KEYS, texts + numbers, strict=True)) | {"v1": up_to(5), "v2": up_to(15)}, "v3")

    sizes = [max(1, rows // 1_000_000), max(1, rows // 1_000), rows]
    pools = [rng.permutation(size + math.ceil(size / 10) * (size > 1)).astype(np.int32) + 1 for size in sizes]
    lefts = [pool[:size] for pool, size in zip(pools, sizes, strict=True)]
    rights = [pool[-size:] for pool, size in zip(pools, sizes, strict=True)]
    for name, keys in {"x": lefts, "small": rights[:1], "medium": rights[:2], "big": rights}.items():
        numbers = [rng.permutation(np.resize(values, len(keys[-1]))) for values in keys]
        columns = dict(zip(_KEYS, numbers, strict=False)) | dict(zip(_KEYS[3:], map(labels, numbers), strict=False))
        write(name, columns, "v1" if name == "x" else "v2")


def with_jobrunner(trial: Trial) -> None:
    import jobrunner as jr

    def read(name: str) -> jr.Dataset:
        return jr.read_parquet(trial.data / f"{name}.parquet")

    if trial.workload in _JOINS:
        table, key, how = _JOINS[trial.workload]
        read("x").join(read(table), on=key, how=how, suffix="_right").write_parquet(trial.output)
        return
    c = jr.col
    by = read("groups").groupby
    means = {"a": c("v1"), "b": c("v2"), "aa": c("v1") * c("v1"), "bb": c("v2") * c("v2"), "ab": c("v1") * c("v2")}
    variances = (c("aa") - c("a") ** 2) * (c("bb") - c("b") ** 2)
    r2 = jr.when(variances > 0).then((c("ab") - c("a") * c("b")) ** 2 / variances)
    questions = {
        "g1": lambda: by("id1").aggregate(v1=jr.Sum("v1")),
        "g2": lambda: by("id1", "id2").aggregate(v1=jr.Sum("v1")),
        "g3": lambda: by("id3").aggregate(v1=jr.Sum("v1"), v3=jr.Mean("v3")),
        "g4": lambda: by("id4").aggregate(v1=jr.Mean("v1"), v2=jr.Mean("v2"), v3=jr.Mean("v3")),
        "g5": lambda: by("id6").aggregate(v1=jr.Sum("v1"), v2=jr.Sum("v2"), v3=jr.Sum("v3")),
        "g6": lambda: by("id4", "id5").aggregate(median=jr.Quantile("v3", 0.5), deviation=jr.Std("v3")),
        "g7": lambda: by("id3").aggregate(v1=jr.Max("v1"), v2=jr.Min("v2")).select("id3", range=c("v1") - c("v2")),
        "g8": lambda: by("id6").aggregate(v3=jr.TopK(2, "v3")).explode("v3"),
        "g9": lambda: (
            by("id2", "id4").aggregate(**{name: jr.Mean(means[name]) for name in means}).select("id2", "id4", r2=r2)
        ),
        "g10": lambda: by(_KEYS).aggregate(v3=jr.Sum("v3"), count=jr.Count()),
    }
    questions[trial.workload]().write_parquet(trial.output)


def with_duckdb(trial: Trial) -> None:
    import duckdb

    query = _QUERIES[trial.workload]
    for path in trial.data.glob("*.parquet"):
        if path.stem in query.split():
            duckdb.sql(f"create view {path.stem} as from '{path}'")
    duckdb.sql(f"copy ({query}) to '{trial.output}' (format parquet, per_thread_output)")


def answer(trial: Trial) -> tuple[float, ...]:
    """Return the number of rows, and a sum for each column, in which a row's weight depends on its first key."""
    import duckdb

    rows = duckdb.read_parquet(f"{trial.output}/*.parquet")
    sums = ["count(*)"]
    for number, kind in enumerate(rows.types, 1):
        value = f"hash(#{number}) % 1000" if kind == "VARCHAR" else f"nullif(#{number}::double, 'nan')"
        sums.append(f"sum(({value}) * (1 + hash(#1::varchar) % 7))")
    return duckdb.sql(f"select {', '.join(sums)} from rows").fetchall()[0]


BENCHMARK = Benchmark(
    workloads=list(_QUERIES),
    sides=[Side("jobrunner", with_jobrunner), Side("DuckDB", with_duckdb, peers.DUCKDB)],
    unit="rows",
    size=5_000_000,
    tiny_size=20_000,
    generate=generate,
    answer=answer,
    is_same=lambda left, right: len(left) == len(right) and all(map(math.isclose, left, right)),
)
