"""Jobs that loop: PageRank, connected components, k-means, logistic regression and a search by one job per round.

jobrunner's side has pandas, which Arrow imports whenever it is installed. The other sides are in `loop_peers.py`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from contextlib import chdir, suppress
from itertools import count
from math import isclose
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.jobs import loop_peers
from benchmarks.jobs.loop_steps import FEATURES, LOOPS, Row, Sums, fit, reach, stack, visit, write_rows
from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Side, Trial

# The environments of the other sides do not have it.
with suppress(ModuleNotFoundError):
    import jobrunner as jr
    from jobrunner import col

if TYPE_CHECKING:
    from jobrunner import Dataset

# A page has ten links, and some pages are far more popular than others.
_LINKS = """select i % ({0} // 10) as src, (pow(hash(i) / 2 ** 64, 2) * ({0} // 10))::bigint % ({0} // 10) as dst
    from range({0}) t(i)"""

# Twelve records with text ids form a chain.
_MATCHES = "select md5(i::text)[:16] as src, md5((i + 1)::text)[:16] as dst from range({0}) t(i) where i % 12 < 11"

_COORDINATES = [f"hash(i % 8, {n}) % 3 + hash(i, {n}) / 2 ** 62 - 3 as {name}" for n, name in enumerate(FEATURES)]
_POINTS = f"select {', '.join(_COORDINATES)} from range({{0}}) t(i)"


def generate(data: Path, edges: int) -> None:
    import duckdb

    page_links = _LINKS.format(max(10_000, edges // 10))
    queries = {
        "links.parquet": _LINKS.format(edges),
        "few_links.parquet": _LINKS.format(10_000),
        "matches.parquet": _MATCHES.format(edges // 10),
        "few_matches.parquet": _MATCHES.format(5_000),
        "points.parquet": _POINTS.format(edges // 2),
        "few_points.parquet": _POINTS.format(10_000),
        "pages.json": f"select src as id, list(dst order by dst) as links from ({page_links}) group by 1 order by 1",
    }
    with chdir(data):
        for name, query in queries.items():
            duckdb.sql(f"copy ({query}) to '{name}'")


def pagerank(edges: Dataset, *, rounds: int, is_one_plan: bool) -> Dataset:
    end_round = _round_ending(is_one_plan=is_one_plan)
    degrees = end_round(edges.groupby("src").aggregate(links=jr.Count()).rename({"src": "id"}))
    ranks = degrees.with_columns(rank=1.0)

    for _ in range(rounds):
        previous = ranks
        shares = edges.join(ranks.select(src=col("id"), share=col("rank") / col("links")), on="src")
        totals = shares.groupby("dst").aggregate(total=jr.Sum("share"))
        pages = degrees.join(totals, on="id", right_on="dst", how="left")
        ranks = end_round(pages.select("id", "links", rank=0.15 + 0.85 * col("total").fill_null(0.0)))

        has_changed = (col("rank") - col("rank_old")).abs() > 1e-14
        if not is_one_plan and not ranks.join(previous, on="id", suffix="_old").filter(has_changed).count():
            break
    return ranks


def components(matches: Dataset, *, rounds: int, is_one_plan: bool) -> Dataset:
    end_round = _round_ending(is_one_plan=is_one_plan)
    edges = end_round(matches.union(matches.select(src=col("dst"), dst=col("src"))))
    labels = end_round(edges.select(id=col("src"), label=col("src")).distinct())

    for _ in range(rounds):
        offers = edges.join(labels, on="src", right_on="id").groupby("dst").aggregate(offer=jr.Min("label"))
        offered = labels.join(offers, on="id", right_on="dst")
        lowest = jr.min_horizontal("label", "offer")
        labels = end_round(offered.select("id", label=lowest, changed=col("offer") < col("label")))
        if not is_one_plan and not labels.filter(col("changed")).count():
            break
    return labels.select("id", "label")


def _round_ending(*, is_one_plan: bool) -> Callable[[Dataset], Dataset]:
    return (lambda rows: rows) if is_one_plan else jr.Dataset.materialize


def reach_and_count(id: int, values: Iterable[object]) -> Iterable[Row]:
    for page in reach(id, values):
        jr.counter("new").add(int(page["is_new"]))
        yield page


def search(path: str) -> list[Row]:
    """As with Hadoop, each round is a job that reads the files of the previous one, and a counter ends the loop."""
    job = jr.Job(map=visit, reduce=reach_and_count, input_format="jsonl", output_format="jsonl")
    for number in count():
        result = job.run(input=path, output=f"round-{number % 2}", mode="overwrite")
        path = result.output
        if not result.counters.get("new"):
            break
    return [{"id": page["id"], "hops": page["hops"]} for page in jr.open_output(path)]


def with_jobrunner(trial: Trial) -> None:
    loop = LOOPS[trial.workload]
    path = str(trial.data / loop.file)

    def total(function: Sums):
        rows = jr.read_parquet(path).map_batches(lambda batch: {"sum": function(stack(batch))[None]}).collect()
        return sum(map(_as_vector, rows))

    if loop.algorithm in ("pagerank", "components"):
        run = pagerank if loop.algorithm == "pagerank" else components
        run(jr.read_parquet(path), rounds=loop.rounds, is_one_plan=loop.is_one_plan).write_parquet(trial.output)
    else:
        write_rows(search(path) if loop.algorithm == "search" else fit(loop, total), trial.output)


def _as_vector(row: Row):
    import numpy as np

    return np.asarray(row["sum"])


def answer(trial: Trial) -> list[Row]:
    import pyarrow.parquet

    if (trial.output / "rows.json").exists():
        rows = json.loads((trial.output / "rows.json").read_text())
    else:
        rows = pyarrow.parquet.read_table(trial.output).to_pylist()
    return sorted(rows, key=lambda row: row["id"])


def is_same(first: list[Row], second: list[Row]) -> bool:
    def agree(one: object, other: object) -> bool:
        return isclose(one, other, rel_tol=1e-9, abs_tol=1e-9) if isinstance(one, float) else one == other

    pairs = zip(first, second, strict=False)
    return len(first) == len(second) and all(agree(one[name], other[name]) for one, other in pairs for name in one)


BENCHMARK = Benchmark(
    workloads=list(LOOPS),
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("A script", loop_peers.with_script, peers.DUCKDB),
        Side("Spark", loop_peers.with_spark, peers.SPARK),
    ],
    unit="edges",
    size=2_000_000,
    tiny_size=20_000,
    generate=generate,
    answer=answer,
    is_same=is_same,
    packages=[peers.PANDAS],
)
