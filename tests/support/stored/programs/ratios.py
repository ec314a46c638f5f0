"""Writes an output with a kept record, under a job_id with several kinds of parameters."""

import enum
from datetime import date

import jobrunner as jr


class Unit(enum.Enum):
    MINUTES = 60


def ratio(line):
    return {"ratio": jr.param("unit", 1) // int(line)}


if __name__ == "__main__":
    params = {"unit": Unit.MINUTES, "day": date(2027, 1, 4), "shops": {"north", "south", "east", "west"}}
    ratios = jr.read_text("numbers.txt").map(ratio, on_error="keep")
    print(ratios.write_parquet("ratios", job_id="monday", params=params, inline=True).report.outcome)
