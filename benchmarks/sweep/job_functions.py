"""The map and reduce functions of jobs.py, which both sides call."""

from collections.abc import Iterable, Iterator
from typing import Any

Pairs = Iterator[tuple[Any, Any]]
Row = dict[str, Any]


def cents_by_country(sale: Row) -> Pairs:
    yield sale["country"], int(sale["cents"])


def fixed_country(record: bytes) -> Pairs:
    yield record.decode().strip(), 1


def page_size(record: Row) -> Pairs:
    yield len(record["payload"].split()) % 10, 1


def words(line: str) -> Pairs:
    for word in line.split():
        yield word, 1


def total(key: Any, counts: Iterable[int]) -> Pairs:
    yield key, sum(counts)


def purchase(line: str) -> Pairs:
    customer, cents, note = line.split(" ", 2)
    yield customer, (int(cents), note)


def cheapest(customer: str, purchases: Iterable[tuple[int, str]]) -> Pairs:
    yield customer, next(iter(purchases))[1]


def note_and_customer(line: str) -> Pairs:
    customer, _, note = line.split(" ", 2)
    yield note, customer


def parsed(line: str) -> Iterator[Row]:
    customer, cents, note = line.split(" ", 2)
    yield {"customer": customer, "cents": int(cents), "note": note}
