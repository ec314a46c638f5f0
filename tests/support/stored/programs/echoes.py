"""Caches a value of each type as an argument and as an answer. It logs its calls in `calls`."""

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np

import jobrunner as jr

PREFIX = "echo:"


def echo(value):
    with open("calls", "a") as calls:
        calls.write(".")
    return PREFIX, value


if __name__ == "__main__":
    night = datetime(2026, 10, 25, 2, 30)
    values = [None, True, 1, 2**70, 1.5, "é", b"a", [1], (1,), {"b": 1, "a": 2}, {1: 2}, Decimal("1.50"), UUID(int=1)]
    values += [date(2026, 10, 25), time(2, 30), timedelta(1), night, night.replace(tzinfo=UTC)]
    values += [night.replace(tzinfo=ZoneInfo("Europe/Berlin"), fold=1), np.float32([[1, 2]]), np.uint8(7)]
    answers = jr.from_items(values).map(echo, cache="answers").collect(inline=True)
    assert repr(answers) == repr([(PREFIX, value) for value in values]), answers
