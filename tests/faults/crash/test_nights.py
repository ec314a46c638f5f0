"""A few nights of `nights.py`, on invented flights."""

from pathlib import Path

import pytest

from tests.faults.crash.nights import PROGRAM, Row, run_nights


def flight(day: int, number: int) -> Row:
    origin = ("EWR", "JFK", "LGA")[number % 3]
    numbers = {"dep_delay": number, "arr_delay": number or None, "distance": 500 + number, "air_time": 60 + day}
    return {"id": f"{day}-{number}", "origin": origin, "dest": "IAH", "tailnum": f"N{number}", **numbers}


@pytest.mark.extended
def test_killed_and_repeated_nights_give_the_table_of_all_files(tmp_path: Path) -> None:
    assert len(PROGRAM.read_text().splitlines()) <= 20
    run_nights([[flight(day, number) for number in range(90)] for day in range(6)], tmp_path, seed=1)
