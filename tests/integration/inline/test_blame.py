"""A record is set aside only for its own fault: not for a broken connection, and not for its batch."""

import asyncio
import json
import sqlite3
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr

ROWS = [{"id": id} for id in range(200)]
POISON = [20, 50, 52, 90, 91, 198]


class Session:
    """Like a transaction of PostgreSQL, it fails for every record after a bad one."""

    def setup_slot(self) -> None:
        jr.counter("setups").add()
        self.database = sqlite3.connect(":memory:", check_same_thread=False)
        self.errors: list[int] = []

    def __call__(self, row):
        id = row.pop("id")
        if self.errors:
            raise RuntimeError("the transaction is aborted")
        if id in POISON:
            self.errors.append(id)
            raise RuntimeError("bad value")
        return {"id": id}

    def close_slot(self) -> None:
        self.database.close()


class AsyncSession(Session):
    async def __call__(self, row):
        await asyncio.sleep(row["id"] % 3 / 1000)
        return super().__call__(row)


class OvertakenSession(Session):
    """The first call for the record 19 waits until a later record has broken the connection."""

    has_waited = False

    async def __call__(self, row):
        if row["id"] == 19 and not self.has_waited:
            self.has_waited = True
            while not self.errors:
                await asyncio.sleep(0.001)
        return super().__call__(row)


class BatchSession(Session):
    def __call__(self, batch):
        return pa.Table.from_pylist(list(map(super().__call__, batch.to_pylist())))


class AsyncBatchSession(BatchSession):
    async def __call__(self, batch):
        yield super().__call__(batch)


@pytest.mark.parametrize(
    ("method", "function", "options"),
    [
        ("map", Session, {}),
        ("map", Session, {"concurrency": 4}),
        ("map", AsyncSession, {"retries": 1, "retry_delay": 0}),
        ("map", OvertakenSession, {"concurrency": 2}),
        ("map_batches", BatchSession, {"batch_size": 16}),
        ("map_batches", AsyncBatchSession, {"batch_size": 16}),
    ],
)
def test_only_the_records_that_break_a_connection_are_kept(method: str, function, options, tmp_path: Path) -> None:
    rows = getattr(jr.from_items(ROWS), method)(function, on_error="keep", **options)
    result = rows.write_json(tmp_path / "out", inline=True, mappers=2)

    assert list(jr.open_output(tmp_path / "out")) == [row for row in ROWS if row["id"] not in POISON]
    kept = {bad["record"]["id"]: bad["file"] for bad in jr.open_output(tmp_path / "out", name="bad_records")}
    assert kept == {id: f"items[{id}]" for id in POISON}
    (counts,) = result.status.notes.failed_calls.values()
    assert (counts.records, counts.failed) == (200, len(POISON))


class Total(Session):
    def setup(self) -> None:
        self.cursor = self.database.cursor()
        self.total = 0

    def __call__(self, row) -> None:
        self.total += self.cursor.execute("select ?", [super().__call__(row)["id"]]).fetchone()[0]

    def close(self):
        yield "total", self.total


def test_setup_renews_a_cursor_and_keeps_the_state_of_the_task(tmp_path: Path) -> None:
    result = jr.Job(map=Total, on_error="skip").run(items=ROWS, output=tmp_path / "out", inline=True, mappers=1)
    assert list(result.results()) == [f"total\t{sum(range(200)) - sum(POISON)}"]


def test_bad_records_cause_few_setups(tmp_path: Path) -> None:
    rows = jr.from_items([{}] * 900 + ROWS[:1]).map(Session, on_error="skip")
    result = rows.write_json(tmp_path / "out", inline=True, mappers=1)
    assert (result.counters["input.bad_records"], result.counters["setups"]) == (900, 9)


def refuse_938(batch):
    if 938 in batch["id"]:
        raise ValueError("bad row")
    return batch


@pytest.mark.parametrize("format", ["parquet", "json"])
@pytest.mark.parametrize("concurrency", [None, 3])
def test_bad_row_of_a_batch_is_located(format: str, concurrency: int | None, tmp_path: Path) -> None:
    table = pa.table({"id": range(1, 1001)})
    pq.write_table(table, tmp_path / "in.parquet", row_group_size=100)
    (tmp_path / "in.json").write_text("".join(json.dumps(row) + "\n" for row in table.to_pylist()))
    rows = getattr(jr, f"read_{format}")(tmp_path / f"in.{format}")
    options = {"batch_size": 64, "batch_format": "numpy", "concurrency": concurrency}

    with pytest.raises(jr.TaskError, match="rows 897 to 960"):
        rows.map_batches(refuse_938, **options).count(inline=True, mappers=1)

    rows.map_batches(refuse_938, on_error="keep", **options).write_json(tmp_path / "out", inline=True, mappers=3)
    (bad,) = jr.open_output(tmp_path / "out", name="bad_records")
    assert (bad["record"], bad["line"]) == ({"id": 938}, 938)
    assert [row["id"] for row in jr.open_output(tmp_path / "out")] == [id for id in range(1, 1001) if id != 938]
