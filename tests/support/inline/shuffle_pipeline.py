"""The whole shuffle in one process, and a plain Python model of it."""

import itertools
import math
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import IntEnum, StrEnum
from fractions import Fraction
from numbers import Number
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch
from zoneinfo import ZoneInfo

import msgspec
from hypothesis import strategies as st

from jobrunner.engine.functions.reducers import Count
from jobrunner.engine.shuffle.files.blocks import block_path
from jobrunner.engine.shuffle.files.runs import BytesRun, join_small_runs
from jobrunner.engine.shuffle.map_side.writer import MapOutputWriter
from jobrunner.engine.shuffle.reduce_side.reduce import reduce_partition
from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.support.spec.plan_values import ShufflePlan
from tests.support.inline.block_files import read_partition_bytes

PLAN = ShufflePlan(
    reducers=1, buffer_bytes_max=65_536, merge_runs_max=2, batch_rows_max=16,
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
    plan = msgspec.structs.replace(MAP_PLAN, sort_values=how.get("sort_values", False))
    writer = MapOutputWriter(scratch, path, attempt, Token(7 + number), reducers, plan, combine, how.get("partition"))
    add = writer.add_table if how.get("table") else writer.add
    if isinstance(combine, Count) and not (how.get("table") or how.get("tables") or how.get("bare")):
        # Count() takes no other values.
        pairs = ((key, 1) for key, _ in pairs)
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
            plan = msgspec.structs.replace(MAP_PLAN, sort_values=how.get("sort_values", False))
            outputs.append(list(reduce_partition(join_small_runs(runs, plan), reduce, plan, directory)))
        left = [path.name for path in directory.rglob("*.run")] + [path.name for path in directory.rglob("*.tmp")]
        assert left == []
        return outputs, sum(summary.spills for _, summary in written)


def collect(key: Any, values: Iterator[Any]) -> Iterator[tuple[Any, Any]]:
    yield key, list(values)


def model(maps: list[Pairs]) -> dict[Any, list[Any]]:
    """Group pairs in a plain dict, which keeps the first of equal keys. All NaNs are equal."""
    firsts: dict[Any, Any] = {}
    groups: dict[Any, list[Any]] = {}
    for key, value in itertools.chain.from_iterable(maps):
        groups.setdefault(firsts.setdefault(key_order(key), key), []).append(value)
    return groups


_KINDS = (type(None), Number, str, bytes, datetime, date, tuple)
_RANKS = (0, 1, 2, 3, 5, 4, 6)


def key_order(key: Any) -> tuple[Any, ...]:
    """Return a sort key for Python's own comparisons, with the kinds of keys in their documented order and NaN last."""
    rank = next(rank for kind, rank in zip(_KINDS, _RANKS, strict=True) if isinstance(key, kind))
    if isinstance(key, tuple):
        return rank, tuple(map(key_order, key))
    if key is None or key != key:
        return rank, True
    return rank, isinstance(key, datetime) and key.tzinfo is not None, key


def assert_output(outputs: list[Pairs], expected: dict[Any, Any]) -> None:
    """Check that each part is sorted, and that the parts hold the expected pairs, with the same types and zones."""
    for pairs in outputs:
        assert repr(pairs) == repr(sorted(pairs, key=lambda pair: key_order(pair[0])))
    found = sorted(itertools.chain.from_iterable(outputs), key=lambda pair: key_order(pair[0]))
    assert repr(found) == repr(sorted(expected.items(), key=lambda pair: key_order(pair[0])))


class Level(IntEnum):
    LOW = 1


class Letter(StrEnum):
    A = "a"


class Point(NamedTuple):
    x: Any
    y: Any


_NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
EQUAL_KEYS = [
    [1, True, 1.0, Decimal("1.00"), Fraction(1), Level.LOW],
    [0, False, -0.0, Decimal("-0E+3")],
    [2.5, Decimal("2.50"), Fraction(5, 2)],
    [Decimal("0.1"), Fraction(1, 10)],
    [1 << 80, float(1 << 80)],
    [math.nan, Decimal("NaN")],
    ["a", Letter.A],
    [_NOON, _NOON.astimezone(ZoneInfo("Europe/Berlin")), _NOON.astimezone(timezone(timedelta(hours=-5)))],
    [("a", "a"), (Letter.A, "a"), Point("a", "a")],
    [("a", 1), (Letter.A, 1.0), Point("a", True)],
]
OTHER_KEYS = ["b", "", "\x06", "é", "\udc80", None, b"a", 0.1, _NOON.date(), _NOON.replace(tzinfo=None), ("a",), ()]
keys = (
    st.sampled_from([*itertools.chain.from_iterable(EQUAL_KEYS), *OTHER_KEYS])
    | st.sampled_from(EQUAL_KEYS[0] + EQUAL_KEYS[6]) | st.sampled_from([1, "a"])
    | st.text(max_size=3) | st.integers(-20, 20) | st.floats(width=16)
)  # fmt: skip


def small(test: Callable[..., None]) -> Callable[..., None]:
    """Decorate a test to flush and spill frequently, so that short inputs exercise every path."""

    def wrapped(*args: Any, **kwargs: Any) -> None:
        with (
            patch("jobrunner.engine.shuffle.map_side.buffer.ROWS_MAX", 6),
            patch("jobrunner.engine.shuffle.map_side.combiner._SINGLE_VALUE_KEYS_MAX", 2),
            patch("jobrunner.engine.shuffle.map_side.buffer.CHUNK", 3),
            patch("jobrunner.engine.shuffle.map_side.buffer._CACHE_ENTRY_BYTES", 0),
            patch("jobrunner.engine.shuffle.map_side.buffer._OBJECT_BYTES", 8),
            patch("jobrunner.engine.shuffle.map_side.buffer._GROUP_BYTES", 32),
            patch("jobrunner.engine.functions.keys._VECTORIZED_KEYS_MIN", 2),
            patch("jobrunner.engine.shuffle.kernels.sorting._REPEAT_CHECK_ROWS_MIN", 2),
            patch.dict(globals(), MAP_PLAN=msgspec.structs.replace(PLAN, buffer_bytes_max=300)),
        ):
            test(*args, **kwargs)

    wrapped.__name__, wrapped.__doc__ = test.__name__, test.__doc__
    return wrapped
