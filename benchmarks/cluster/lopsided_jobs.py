"""The jobs of `critical_paths`, each of which a simple plan would leave to few tasks. `even-join` is the control."""

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.runner.definition import Trial

if TYPE_CHECKING:
    import jobrunner as jr

# Half of the events have the account 0, no member, and the country 0.
_FILES = {
    "events.parquet": """
        select i as id, (hash(i) % ({rows} // 4))::bigint as visitor, (hash(i, 1) % 1000000007)::bigint as cents,
            if(hash(i, 2) % 2 = 0, 0, visitor) as account, nullif(account, 0) as member, account % 40 as country,
            md5((i // 2)::text) as session
        from range({rows}) t(i)""",
    "names.parquet": "select i as key, md5(i::text) as name from range({rows} // 4) t(i)",
    "baskets.parquet": "select i // 200 as basket, (hash(i) % 300)::bigint as item from range({rows} // 30) t(i)",
    "changes.parquet": "select id, -cents as cents, session from 'events.parquet' where id % 1000 = 0",
    "notes.json": "select id, id * 30 // {rows} as day, session from 'events.parquet' where id % 20 = 0",
}
_LISTED_ITEMS = 5_000
_JOIN = "select id, session, name from 'events.parquet' {} join 'names.parquet' on {} = key"
QUERIES = {
    "even-join": _JOIN.format("left", "visitor"),
    "hot-join": _JOIN.format("inner", "account"),
    "null-join": _JOIN.format("full", "member"),
    "self-join": """
        select a.item, b.item as item_2, count(*) as n
        from 'baskets.parquet' a join 'baskets.parquet' b using (basket) group by all""",
    "hot-sort": "select id, session, account from 'events.parquet'",
    "count-distinct": "select count(distinct session) as n from 'events.parquet'",
    "hot-quantiles": """
        select country, median(cents) as p50, quantile_cont(cents, 0.75) as p75 from 'events.parquet' group by all""",
    "share-of-total": "select id, session, cents / sum(cents) over () > 1e-7 as is_large from 'events.parquet'",
    "row-number": "select id, session, row_number() over (order by cents, id) as n from 'events.parquet'",
    "hot-top-three": """
        select id, session, row_number() over (partition by country order by cents, id) as n
        from 'events.parquet' qualify n <= 3""",
    "model-after-filter": "select id from 'notes.json' where day = 29",
    "model-after-listing": f"select range as id from range({2 * _LISTED_ITEMS})",
    "merge": "select id, if(id % 1000 = 0, -cents, cents) as cents, session from 'events.parquet'",
}


def generate(data: Path, rows: int) -> None:
    import duckdb

    connection = duckdb.connect()
    connection.execute(f"set file_search_path = '{data}'")
    for name, query in _FILES.items():
        options = "(row_group_size 30000)" if name in ("events.parquet", "names.parquet") else ""
        connection.execute(f"copy ({query.format(rows=rows)}) to '{data / name}' {options}")


class Model:
    """A function with a setup, which makes it count as expensive, and a fixed cost for each row."""

    def setup_slot(self) -> None:
        self.rounds = 600

    def __call__(self, row: dict[str, object]) -> dict[str, object]:
        hashlib.pbkdf2_hmac("sha256", b"work", b"", self.rounds)
        return {"id": row["id"]}


def listing(page: int) -> list[dict[str, int]]:
    return [{"id": page * _LISTED_ITEMS + number} for number in range(_LISTED_ITEMS)]


def prepare(trial: Trial) -> None:
    """Write the table of the merge, with only two tasks."""
    import jobrunner as jr

    if trial.workload == "merge":
        events = jr.read_parquet(trial.data / "events.parquet").select("id", "cents", "session")
        events.distinct("id").write_delta(trial.output, inline=True, reducers=2)


def run(trial: Trial) -> "jr.JobResult":
    import jobrunner as jr

    if trial.workload == "merge":
        return jr.read_parquet(trial.data / "changes.parquet").write_delta(trial.output, mode="merge", on="id")
    return _datasets(trial.data)[trial.workload].write_parquet(trial.output)


def _datasets(data: Path) -> "dict[str, jr.Dataset]":
    import jobrunner as jr

    events = jr.read_parquet(data / "events.parquet")
    baskets = jr.read_parquet(data / "baskets.parquet")
    pairs = baskets.join(baskets, on="basket", suffix="_2")
    quantiles = {"p50": jr.Quantile("cents", 0.5), "p75": jr.Quantile("cents", 0.75)}

    def with_names(key: str, how: str) -> jr.Dataset:
        names = jr.read_parquet(data / "names.parquet").rename({"key": key})
        return events.join(names, on=key, how=how, broadcast=False).select("id", "session", "name")

    def numbered(*partition: str) -> jr.Dataset:
        return events.select("id", "session", n=jr.row_number().over(*partition, order_by=["cents", "id"]))

    return {
        "even-join": with_names("visitor", "left"),
        "hot-join": with_names("account", "inner"),
        "null-join": with_names("member", "outer"),
        "self-join": pairs.groupby(["item", "item_2"]).aggregate(n=jr.Count()),
        "hot-sort": events.select("id", "session", "account").sort("account"),
        "count-distinct": events.aggregate(n=jr.CountDistinct("session")),
        "hot-quantiles": events.groupby("country").aggregate(**quantiles),
        "share-of-total": events.select("id", "session", is_large=jr.col("cents") / jr.Sum("cents").over() > 1e-7),
        "row-number": numbered(),
        "hot-top-three": numbered("country").filter(jr.col("n") <= 3),
        "model-after-filter": jr.read_json(data / "notes.json").filter(jr.col("day") == 29).map(Model),
        "model-after-listing": jr.from_items([0, 1]).flat_map(listing).repartition().map(Model),
    }
