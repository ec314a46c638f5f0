"""Jobs that write far more map output than they need at any time."""

import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import Random
from typing import Any
from zlib import crc32

import jobrunner as jr

Row = dict[str, Any]
ROW_BYTES = 50_000


def payload(id: int) -> bytes:
    return Random(id).randbytes(ROW_BYTES)


def make_row(id: int) -> Row:
    return {"id": id, "key": id % 31, "rounds": 0, "data": payload(id)}


def next_round(key: int, rows: Iterable[Row]) -> Iterator[Row]:
    for row in rows:
        yield row | {"key": (key + row["id"]) % 31, "rounds": row["rounds"] + 1}


def summarize(row: Row) -> Row:
    """Wait while the folder `gate` has the file "hold", and fail if it has the file "fail"."""
    gate = Path(jr.param("gate"))
    (gate / "reached").touch()
    while (gate / "hold").exists():
        jr.task().progress()
        time.sleep(0.02)
    if (gate / "fail").exists():
        raise jr.NonRetryableError("told to fail")
    return {"id": row["id"], "rounds": row["rounds"], "checksum": crc32(row["data"])}


def shuffles(*, rounds: int, rows: int, is_paid: bool = False) -> jr.Job:
    """Return a chain of shuffles, each of `rows` rows that do not compress."""
    dataset = jr.from_items(range(rows)).map(make_row, retries=1 if is_paid else 0)
    for _ in range(rounds):
        dataset = dataset.groupby("key").map_groups(next_round)
    return dataset.map(summarize).to_job("jsonl")


def check_shuffled(output: Path, *, rounds: int, rows: int) -> None:
    expected = [{"id": id, "rounds": rounds, "checksum": crc32(payload(id))} for id in range(rows)]
    assert sorted(jr.open_output(output), key=lambda row: row["id"]) == expected
