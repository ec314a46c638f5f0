"""Compute each customer's total spending by joining two files, each with its own map function.

jobrunner run examples/join.py

This is a full outer join: the output includes customers without orders and orders from unknown customers.
"""

from collections.abc import Iterator
from typing import Any

from jobrunner import Csv, Input, Job

NAME, AMOUNT = 0, 1  # With sort_values, the name arrives before the amounts, so reduce does not have to buffer them.
Tagged = tuple[int, Any]


def customers(row: dict[str, str]) -> Iterator[tuple[str, Tagged]]:
    yield row["id"], (NAME, row["name"])


def orders(row: dict[str, str]) -> Iterator[tuple[str, Tagged]]:
    yield row["customer"], (AMOUNT, int(row["amount"]))


def spent(customer: str, values: Iterator[Tagged]) -> Iterator[tuple[str, int]]:
    name, total = f"unknown customer {customer}", 0
    for tag, value in values:
        if tag == NAME:
            name = value
        else:
            total += value
    yield name, total


job = Job(
    inputs=[
        Input("examples/data/customers.csv", Csv(), map=customers),
        Input("examples/data/orders.csv", Csv(), map=orders),
    ],
    reduce=spent,
    sort_values=True,
)
