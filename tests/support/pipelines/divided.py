"""A pipeline with each step that divides a hot key, for tests that interrupt it in its last stage."""

import time
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

import jobrunner as jr
from jobrunner import col as c

_ROWS = 240_000  # Too many for the planner to leave them to one task.


class DividedPipeline:
    """Its last tasks create `waiting`, and wait for `gate`. They then fail if `broken` exists."""

    def __init__(self, home: Path) -> None:
        self.gate = gate = home / "gate"
        self.waiting = waiting = home / "waiting"
        self.broken = broken = home / "broken"
        self.output = home / "out"

        def hold(batch: pa.RecordBatch) -> pa.RecordBatch:
            failure_mark = home / f"{jr.task().job} failed"
            while not gate.exists():
                # The other tasks of a failed job may still run after the test has closed the gate for the next one.
                if not failure_mark.exists():
                    waiting.touch()
                jr.task().progress()
                time.sleep(0.02)
            if broken.exists():
                failure_mark.touch()
                raise jr.NonRetryableError("broken")
            return batch

        class Total(jr.Aggregate):
            result_type = "int64"

            def start(self, value: int) -> int:
                return value

            def merge(self, left: int, right: int) -> int:
                return left + right

        ids = np.arange(_ROWS)
        table = pa.table({"id": ids, "key": pa.array(ids % 4, mask=ids % 4 < 3), "tie": ids % 2})
        pq.write_table(table, home / "rows.parquet", row_group_size=20_000)

        rows = jr.read_parquet(home / "rows.parquet")
        counts = rows.groupby("key").aggregate(values=jr.CountDistinct("id"))
        firsts = rows.filter(jr.row_number().over("tie", order_by="id") == 1).select("tie", first=c("id"))
        numbered = rows.with_columns(place=jr.row_number().over(order_by="tie"))
        sized = numbered.with_columns(size=jr.Count().over("key"))
        squared = sized.with_columns(square=jr.Sum("size").over("key"))
        ties = rows.groupby("tie").aggregate(ids=jr.CountDistinct("id"), total=Total("tie"))
        joined = squared.join(firsts, on="tie").join(ties, on="tie").join(counts, on="key", how="left", broadcast=False)
        self.dataset = joined.map_batches(hold)

    def check(self) -> None:
        found = pq.read_table(self.output).sort_by("place").to_pydict()
        assert found["id"] == [*range(0, _ROWS, 2), *range(1, _ROWS, 2)]
        assert found["place"] == list(range(1, _ROWS + 1))
        assert found["first"] == found["tie"]
        assert found["square"] == [size * size for size in found["size"]]
        ties = set(zip(found["tie"], found["ids"], found["total"], strict=True))
        assert ties == {(0, _ROWS // 2, 0), (1, _ROWS // 2, _ROWS // 2)}
        groups = set(zip(found["key"], found["size"], found["values"], strict=True))
        assert groups == {(3, _ROWS // 4, _ROWS // 4), (None, 3 * _ROWS // 4, None)}
