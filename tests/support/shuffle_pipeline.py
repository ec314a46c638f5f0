"""The whole shuffle in one process, and a plain Python model of it."""

import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import msgspec
from hypothesis import strategies as st

from jobrunner.functions.keys import encode_key
from jobrunner.ids import AttemptId, JobId, StageName, Token
from jobrunner.shuffle.files.blocks import block_path, read_partition_bytes
from jobrunner.shuffle.files.runs import BytesRun
from jobrunner.shuffle.map_side.writer import MapOutputWriter
from jobrunner.shuffle.reduce_side.reduce import reduce_partition
from jobrunner.spec.plan_values import ShufflePlan

PLAN = ShufflePlan(
    reducers=1, hash_version=1, buffer_bytes_max=65_536, merge_runs_max=2, batch_rows_max=16,
    fetch_bytes_max=65_536, fetch_retries_max=2, fetch_timeout_ms=1_000, compression="lz4",
)  # fmt: skip
MAP_PLAN = PLAN
Pairs = list[tuple[Any, Any]]


def write(directory: Path, pairs: Any, *, number: int = 0, reducers: int = 1, combine: Any = None, **how: Any) -> Any:
    """Write one map attempt's output, and return its path and summary."""
    attempt = AttemptId(JobId("j-x"), StageName("map"), number, 0)
    path = block_path(directory / "blocks", attempt, Token(7 + number))
    scratch = directory / f"scratch-{number}"
    scratch.mkdir(exist_ok=True)
    writer = MapOutputWriter(
        scratch, path, attempt, Token(7 + number), reducers, MAP_PLAN, combine, how.get("partition"),
        sort_values=how.get("sort_values", False),
    )  # fmt: skip
    add = writer.add_table if how.get("table") else writer.add_counted if how.get("bare") else writer.add
    for some in pairs if how.get("tables") else [pairs]:
        (writer.add_table if how.get("tables") else add)(some)
    return path, writer.finish()


def run(maps: list[Any], reducers: int, reduce: Any, combine: Any = None, **how: Any) -> tuple[list[Pairs], int]:
    """Return the output pairs of each reducer, and the number of spills."""
    with TemporaryDirectory() as name:
        directory = Path(name)
        written = [
            write(directory, pairs, number=number, reducers=reducers, combine=combine, **how)
            for number, pairs in enumerate(maps)
        ]
        outputs = []
        for reducer in range(reducers):
            runs = [BytesRun(read_partition_bytes(path, reducer), str(path)) for path, _ in written]
            sort_values = how.get("sort_values", False)
            outputs.append(list(reduce_partition(runs, reduce, PLAN, directory, sort_values=sort_values)))
        left = [path.name for path in directory.rglob("*.run")] + [path.name for path in directory.rglob("*.tmp")]
        assert left == []
        return outputs, sum(summary.spills for _, summary in written)


def collect(key: Any, values: Iterator[Any]) -> Iterator[tuple[Any, Any]]:
    yield key, list(values)


def model(maps: list[Pairs]) -> dict[bytes, list[Any]]:
    groups: dict[bytes, list[Any]] = {}
    for key, value in itertools.chain.from_iterable(maps):
        groups.setdefault(encode_key(key), []).append(value)
    return groups


def check_order(outputs: list[Pairs]) -> None:
    for pairs in outputs:
        encoded = [encode_key(key) for key, _ in pairs]
        assert encoded == sorted(set(encoded))


keys = (
    st.sampled_from(["a", "b", "", "\x06", "é", "\udc80", 1, True, 1.0, None, 1 << 80, ("a", 1), b"a"])
    | st.text(max_size=3) | st.integers(-20, 20) | st.floats(allow_nan=False, width=16)
)  # fmt: skip


def small(test: Callable[..., None]) -> Callable[..., None]:
    """Decorate a test to flush and spill frequently, so that short inputs exercise every path."""

    def wrapped(*args: Any, **kwargs: Any) -> None:
        with (
            patch("jobrunner.shuffle.map_side.buffer.ROWS_MAX", 6),
            patch("jobrunner.shuffle.map_side.combiner.ROWS_MAX", 6),
            patch("jobrunner.shuffle.map_side.buffer.CHUNK", 3),
            patch.dict(globals(), MAP_PLAN=msgspec.structs.replace(PLAN, buffer_bytes_max=300)),
        ):
            test(*args, **kwargs)

    wrapped.__name__, wrapped.__doc__ = test.__name__, test.__doc__
    return wrapped
