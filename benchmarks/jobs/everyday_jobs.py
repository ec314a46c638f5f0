"""Ordinary jobs for everyday.py. The functions are plain Python, so every side can call them."""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

_BERLIN = ZoneInfo("Europe/Berlin")

Pairs = Iterator[tuple[Any, Any]]
Row = dict[str, Any]


@dataclass(frozen=True)
class Workload:
    input: str  # A subdirectory of the data directory.
    map: Callable[..., Any]
    reduce: Callable[..., Any] | None = None
    combine: Callable[..., Any] | None = None
    sort_values: bool = False

    @property
    def format(self) -> str:
        return "jsonl" if self.input == "gzip" else self.input


def visit(event: Row) -> Pairs:
    yield event["user"], (event["time"], event["page"])


def count_sessions(user: str, visits: Iterator[tuple[int, str]]) -> Pairs:
    count, previous = 0, -(10**9)
    for time, _ in visits:
        count += time - previous > 1_800
        previous = time
    yield user, count


def whole_event(event: Row) -> Pairs:
    yield event["user"], event


def latest_page(user: str, events: Iterator[Row]) -> Pairs:
    yield user, max(events, key=lambda event: (event["time"], event["id"]))["page"]


def daily_sale(row: Row) -> Pairs:
    day = date.fromordinal(719_163 + int(row["time"]) // 86_400)
    yield (day, row["country"], row["page"]), (int(row["cents"]), 1)


def add_sales(key: Any, sales: Iterator[tuple[int, int]]) -> Pairs:
    cents = count = 0
    for more_cents, more in sales:
        cents += more_cents
        count += more
    yield key, (cents, count)


def mean_sale(key: Any, sales: Iterator[tuple[int, int]]) -> Pairs:
    for (day, country, page), (cents, count) in add_sales(key, sales):
        yield f"{day} {country} {page}", cents // count


def page_by_id(row: Row) -> Pairs:
    yield row["id"], row["page"]


def smallest(key: Any, values: Iterator[Any]) -> Pairs:
    yield key, min(values)


def postings(line: str) -> Pairs:
    document, *words = line.split()
    for word in set(words):
        yield word, int(document)


def posting_list(word: str, documents: Iterator[int]) -> Pairs:
    yield word, " ".join(map(str, sorted(documents)))


def bigrams(line: str) -> Pairs:
    for pair in itertools.pairwise(line.split()[1:]):
        yield pair, 1


def frequent(pair: tuple[str, str], counts: Iterator[int]) -> Pairs:
    if (count := sum(counts)) > 2:
        yield " ".join(pair), count


def next_words(line: str) -> Pairs:
    yield from itertools.pairwise(line.split()[1:])


def likeliest_word(word: str, followers: Iterator[str]) -> Pairs:
    counts = Counter(followers)
    most = max(counts.values())
    yield word, min(follower for follower, count in counts.items() if count == most)


def words(line: str) -> Pairs:
    for word in line.split()[1:]:
        yield word, 1


def total(key: Any, counts: Iterator[Any]) -> Pairs:
    yield key, sum(counts)


def large_sale(event: Row) -> Pairs:
    if event["cents"] > 5_000:
        yield event["id"], event["page"].upper()


def hourly_amount(event: Row) -> Pairs:
    hour = datetime.fromtimestamp(event["time"] // 3_600 * 3_600, _BERLIN)
    yield (hour, event["country"]), Decimal(event["cents"]) / 100


def revenue(key: tuple[datetime, str], amounts: Iterator[Decimal]) -> Pairs:
    yield f"{key[0].isoformat()} {key[1]}", f"{sum(amounts):.2f}"


def price_point(row: Row) -> Pairs:
    yield (Decimal(row["cents"]).scaleb(-2), row["country"]), row["id"].encode()


def first_id(key: tuple[Decimal, str], ids: Iterator[bytes]) -> Pairs:
    yield f"{key[0]} {key[1]}", next(ids).decode()


def payment(event: Row) -> Pairs:
    yield event["user"].encode(), (datetime.fromtimestamp(event["time"], UTC), Decimal(event["cents"]) / 100)


def highest_balance(user: bytes, payments: Iterator[tuple[datetime, Decimal]]) -> Pairs:
    balances = itertools.accumulate(amount - 50 for _, amount in payments)
    yield user.decode(), f"{max(balances):.2f}"


def visitor(event: Row) -> Pairs:
    yield (event["page"], event["time"] // 86_400), {event["user"]}


def union(key: Any, sets: Iterator[set[str]]) -> Pairs:
    yield key, set().union(*sets)


def count_visitors(key: tuple[str, int], sets: Iterator[set[str]]) -> Pairs:
    yield f"{key[0]} {key[1]}", len(set().union(*sets))


def tags(row: Row) -> Pairs:
    yield row["user"], [row["country"], *row["page"].split("/")]


def count_tags(user: str, lists: Iterator[list[str]]) -> Pairs:
    yield user, len({tag for some in lists for tag in some})


@dataclass
class Order:
    time: int
    page: str
    cents: int


def order(row: Row) -> Pairs:
    yield row["user"], Order(row["time"], row["page"], row["cents"])


def largest_order(user: str, orders: Iterator[Order]) -> Pairs:
    yield user, max(orders, key=lambda order: (order.cents, order.time, order.page)).page


WORKLOADS = {
    "bigrams": Workload("text", bigrams, frequent, total),
    "deduplicate": Workload("parquet", page_by_id, smallest),
    "daily-sales": Workload("csv", daily_sale, mean_sale, add_sales),
    "sessions": Workload("jsonl", visit, count_sessions, sort_values=True),
    "inverted-index": Workload("text", postings, posting_list),
    "textbook-count": Workload("text", words, total, total),
    "latest-event": Workload("jsonl", whole_event, latest_page),
    "one-gzip": Workload("gzip", large_sale),
    "next-words": Workload("text", next_words, likeliest_word),
    # These shuffle richer types: zoned times, decimals, bytes, sets, lists and dataclasses.
    "hourly-revenue": Workload("jsonl", hourly_amount, revenue, total),
    "price-points": Workload("csv", price_point, first_id, sort_values=True),
    "balances": Workload("jsonl", payment, highest_balance, sort_values=True),
    "visitors": Workload("jsonl", visitor, count_visitors, union),
    "user-tags": Workload("csv", tags, count_tags),
    "largest-order": Workload("parquet", order, largest_order),
}
