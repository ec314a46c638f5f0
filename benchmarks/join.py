"""Broadcast join: the sum and count of order amounts by user country, with the users table in each task's memory.

Orders are key,user_id,amount,country; users are user_id,country,name.
"""

from collections.abc import Iterable, Iterator
from functools import cache

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from jobrunner import Csv, Job, Parquet, batch, param, whole_split

Total = tuple[float, int]


@cache
def country_of_user() -> dict[int, str]:
    """Load the table once per process, for all of its tasks."""
    with open(param("users")) as lines:
        return {int(user): country for user, country, _ in (line.split(",") for line in lines)}


@whole_split
def country_totals(lines: Iterator[str]) -> Iterator[tuple[str, Total]]:
    """Accumulate totals over a whole split and emit them at the end."""
    countries = country_of_user()
    totals: dict[str, list[float]] = {}
    for line in lines:
        _, user, amount, _ = line.split(",")
        country = countries[int(user)]
        total = totals.get(country)
        if total is None:
            totals[country] = [float(amount), 1]
        else:
            total[0] += float(amount)
            total[1] += 1
    for country, (amounts, count) in totals.items():
        yield country, (amounts, int(count))


class CountryTotals:
    """The per-line equivalent of `country_totals`."""

    def setup(self) -> None:
        self.countries = country_of_user()
        self.totals: dict[str, list[float]] = {}

    def __call__(self, line: str) -> None:
        _, user, amount, _ = line.split(",")
        country = self.countries[int(user)]
        total = self.totals.get(country)
        if total is None:
            self.totals[country] = [float(amount), 1]
        else:
            total[0] += float(amount)
            total[1] += 1

    def close(self) -> Iterator[tuple[str, Total]]:
        for country, (total, count) in self.totals.items():
            yield country, (total, int(count))


def add(country: str, totals: Iterable[Total]) -> Iterator[tuple[str, Total]]:
    total, count = 0.0, 0
    for some, how_many in totals:
        total, count = total + some, count + how_many
    yield country, (total, count)


@cache
def countries() -> pa.ChunkedArray:
    """Return the countries indexed by user_id, which are consecutive from 0."""
    users = pq.read_table(param("users"), columns=["user_id", "country"], use_threads=False).sort_by("user_id")
    assert users["user_id"][-1].as_py() == len(users) - 1
    return users["country"].combine_chunks().dictionary_encode()


@batch
def join_users(orders: pa.RecordBatch) -> pa.Table:
    """Return the totals of one batch, as a table of about 40 rows."""
    country = countries().take(orders.column("user_id")).dictionary_decode()
    table = pa.table({"country": country, "amount": orders.column("amount")})
    grouped = table.group_by("country", use_threads=False).aggregate([("amount", "sum"), ("amount", "count")])
    totals = pa.array(list(zip(grouped["amount_sum"].to_pylist(), grouped["amount_count"].to_pylist(), strict=True)))
    return pa.table({"key": grouped["country"], "value": pc.cast(totals, pa.list_(pa.float64()))})


def add_lists(country: str, totals: Iterable[list[float]]) -> Iterator[tuple[str, Total]]:
    return add(country, ((total, int(count)) for total, count in totals))


tabs = Csv(delimiter="\t")
by_split = Job(map=country_totals, reduce=add, output_format=tabs)
by_function = Job(map=CountryTotals, reduce=add, output_format=tabs)
by_batch = Job(
    map=join_users, reduce=add_lists, input_format=Parquet(columns=("user_id", "amount")), output_format=tabs
)
