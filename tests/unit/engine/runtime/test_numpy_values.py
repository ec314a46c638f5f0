"""numpy scalars and arrays, as keys and in every output format, become the equal Python value or raise."""

import io
import json
from datetime import date, datetime, timedelta
from typing import Any, NamedTuple

import numpy as np
import pyarrow.parquet as pq
import pytest

from jobrunner import Count, CountDistinct, Job, Mean, Sum, from_items
from jobrunner.data.formats.outputs import BadOutput, StoredPart, writing
from jobrunner.data.formats.registry import output_format
from jobrunner.data.formats.values import pairs as table_pairs
from jobrunner.engine.functions.keys import UnsupportedKey, encode_key, encode_keys
from jobrunner.engine.functions.reducers import BadValue
from jobrunner.support.spec.plan_values import InputFile, OutputPlan
from jobrunner.testing import run_inline

FORMATS = ["text", "csv", "jsonl", "parquet", "arrow", "lines"]
SCALARS = [
    (np.int8(-3), -3),
    (np.uint64(2**64 - 1), 2**64 - 1),
    (np.float32(0.5), 0.5),
    (np.longdouble(0.5), 0.5),
    (np.True_, True),
    (np.str_("a"), "a"),
    (np.bytes_(b"a"), b"a"),
    (np.datetime64("2024-02-29"), date(2024, 2, 29)),
    (np.datetime64("2024-02-29T01:02:03", "ns"), datetime(2024, 2, 29, 1, 2, 3)),
    (np.datetime64("NaT", "ns"), None),
]
ARRAYS = [
    (np.array([0.5, 1.5], "float32"), [0.5, 1.5]),
    (np.array([0.0], "float32"), [0.0]),
    (np.array([0.5], ">f8"), [0.5]),
    (np.arange(6, dtype="uint8")[::2], [0, 2, 4]),
    (np.array([2**63], "uint64"), [2**63]),
    (np.array([False]), [False]),
    (np.array(["a", "b"]), ["a", "b"]),
    (np.array(7), 7),
    (np.eye(2), [[1.0, 0.0], [0.0, 1.0]]),
    (np.array(["2024-02-29"], "datetime64[ns]"), [datetime(2024, 2, 29)]),
    (np.ma.masked_array([1, 2], [False, True]), [1, None]),
    (np.array([(1, "2024-02-29")], "i4,M8[ns]"), [(1, datetime(2024, 2, 29))]),
    ({"vector": np.zeros(1), "id": np.int64(1)}, {"vector": [0.0], "id": 1}),
    (("a", np.zeros(2)), ("a", [0.0, 0.0])),
    ([np.zeros(1), np.ones(2)], [[0.0], [1.0, 1.0]]),
]
INEXACT = [np.datetime64(1, "ns"), np.datetime64("20000-01-01"), np.timedelta64(1, "ns"), np.timedelta64(1, "M")]


def written(name: Any, pairs: Any) -> tuple[bytes, list[Any]]:
    """Return the bytes of a part and the types that its writer recorded."""
    file = io.BytesIO()
    with writing(OutputPlan("out", "error", output_format(name), ""), file) as writer:
        writer.write_pairs(pairs)
    return file.getvalue(), json.loads(writer.stats.types or writer.stats.schema)


def read_back(name: str, pairs: Any) -> list[tuple[Any, Any]]:
    data, types = written(name, pairs)
    part = StoredPart("part", InputFile("part", len(data), -1), types, lambda: iter([data]), lambda: io.BytesIO(data))
    return list(output_format(name).open_sink().read_back(part))


@pytest.mark.parametrize(("scalar", "plain"), [pair for pair in SCALARS if type(pair[1]) is not date])
def test_scalar_is_same_key_as_python_value(scalar: Any, plain: Any) -> None:
    assert encode_keys([scalar, (scalar, 1)]).to_pylist() == [encode_key(plain), encode_key((plain, 1))]


@pytest.mark.parametrize("mappers", [1, 3])
def test_datetime64_is_one_key_whatever_its_unit(mappers: int) -> None:
    times = [np.datetime64("2024-02"), np.datetime64("2024-02-01"), np.datetime64("2024-02-01T00:00")]
    job = Job(map=lambda time: [(time, 1)], reduce=lambda time, ones: [(str(time), sum(ones))])
    assert run_inline(job, times, mappers=mappers) == [("2024-02", 3)]


@pytest.mark.parametrize("scalar", [*INEXACT, np.complex64(1), np.zeros(1, "i4,i4")[0]])
def test_scalar_without_equal_key_is_rejected(scalar: Any) -> None:
    with pytest.raises(UnsupportedKey):
        encode_key(scalar)


def test_scalars_work_as_keys_and_sorted_values_of_a_job() -> None:
    rows = [[3, 1], [1, 3], [5, 2]]
    assert run_inline(Job(map=lambda row: [(np.argmin(row), 1), (0, 1)], reduce=Sum()), rows) == [(0, 4), (1, 2)]
    assert run_inline(Job(map=np.array, reduce=Count()), rows) == [(1, 2), (2, 1), (3, 2), (5, 1)]
    assert run_inline(Job(map=lambda row: [("n", np.max(row))], reduce=CountDistinct()), rows) == [("n", 2)]


def test_sum_of_timedeltas_is_not_an_integer() -> None:
    job = Job(map=lambda n: [("t", np.timedelta64(n, "ns"))], reduce=Sum(), output_format="arrow")
    ((_, total),) = run_inline(job, [1000, 2000])
    assert read_back("arrow", [("t", total)]) == [("t", timedelta(microseconds=3))]


@pytest.mark.parametrize("name", FORMATS)
def test_numpy_value_is_written_and_read_as_python_value(name: str) -> None:
    for value, plain in SCALARS + ARRAYS:
        assert written(name, [("k", value)] * 2)[0] == written(name, [("k", plain)] * 2)[0], value
        assert name == "lines" or read_back(name, [("k", value)]) == [("k", plain)]
    for key, plain in SCALARS:
        assert written(name, [(key, 1)])[0] == written(name, [(plain, 1)])[0], key


@pytest.mark.parametrize("name", ["text", "jsonl", "parquet", "arrow"])
def test_vectors_mix_with_lists_and_none(name: str) -> None:
    for other, plain in ((None, None), ([2.5], [2.5]), (np.array([2]), [2]), (np.zeros(0, "float32"), [])):
        assert read_back(name, [("a", other), ("b", np.ones(2, "float32"))]) == [("a", plain), ("b", [1.0, 1.0])]


@pytest.mark.parametrize("name", FORMATS[:-1])
def test_reused_vector_is_captured_when_yielded(name: str) -> None:
    def pairs() -> Any:
        vector = np.zeros(2)
        for number in range(3):
            vector[:] = number
            yield number, vector

    assert read_back(name, pairs()) == [(number, [number, number]) for number in range(3)]


class Labelled:
    """A stand-in for pandas.Series, which is not available in the quick tests."""

    def tolist(self) -> list[int]:
        return [1]

    to_dict = item = tolist


@pytest.mark.parametrize("name", FORMATS)
def test_lossy_value_is_rejected(name: str) -> None:
    for value in [*INEXACT, *(np.array([one]) for one in INEXACT), {"a": INEXACT[0]}, Labelled()]:
        with pytest.raises(BadOutput):
            written(name, [("k", value)])


def test_large_vectors_produce_smaller_row_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """A row group of the usual number of embeddings would take gigabytes."""
    monkeypatch.setattr(table_pairs, "_BUFFER_BYTES_MAX", 1 << 16)
    data, _ = written("parquet", [("k", np.ones(8, "float32"))] * 5_000)
    file = pq.ParquetFile(io.BytesIO(data))
    assert (file.metadata.num_rows, file.num_row_groups) == (5_000, 2)


def test_named_tuple_round_trips_through_csv() -> None:
    class Point(NamedTuple):
        x: int
        y: str

    assert read_back("csv", [(Point(1, "a"), Point(2, "b"))]) == [((1, "a"), (2, "b"))]


@pytest.mark.parametrize(
    ("values", "total"),
    [
        ([np.array([200, 100], "uint8")] * 6, [1200, 600]),
        ([np.array([[-100], [100]], "int8")] * 6, [[-600], [600]]),
        ([np.array([True, False])] * 6, [6, 0]),
        ([np.array([2**31 - 1], "int32")] * 6, [6 * (2**31 - 1)]),
        ([np.array([2**62, -(2**62), 1])] * 6, [6 * 2**62, -6 * 2**62, 6]),
        ([np.array([2**64 - 1, 1], "uint64")] * 6, [6 * (2**64 - 1), 6]),
        ([np.array([60_000], "float16")] * 6, [360_000.0]),
        ([np.array([2**24], "float32"), *[np.array([1], "float32")] * 5], [2.0**24 + 5]),
        ([np.array([1], "uint8")] * 5 + [2**70], [2**70 + 5]),
        ([np.float32(2**24), *[np.float32(1)] * 5], 2.0**24 + 5),
        ([np.array([np.uint8(200), np.int64(2**62)], object)] * 6, [1200, 6 * 2**62]),
        ([np.float16(60_000)] * 6, 360_000.0),
        ([300, *[np.uint8(200)] * 5], 1300),
        ([2.0**24, *[np.float32(1)] * 5], 2.0**24 + 5),
    ],
)
def test_sum_and_mean_of_narrow_types_are_exact(values: list[Any], total: Any) -> None:
    mean = (np.array(total, object) / 6).tolist() if isinstance(total, list) else total / 6
    for reducer, expected in ((Sum(), total), (Mean(), mean)):
        job = Job(map=lambda value: [("key", value)], reduce=reducer)
        for mappers in (1, 3):
            [(_, result)] = run_inline(job, values, mappers=mappers)
            assert np.asarray(result).tolist() == expected
    rows = from_items([{"key": 0, "value": value} for value in values])
    [row] = rows.groupby("key").aggregate(total=Sum("value"), mean=Mean("value")).collect(inline=True)
    assert np.asarray(row["total"]).tolist() == total
    assert np.asarray(row["mean"]).tolist() == mean
    assert np.asarray(row["mean"]).dtype != object


@pytest.mark.parametrize("library", ["pandas", "polars"])
@pytest.mark.parametrize("reducer", [Sum(), Mean()])
def test_containers_of_other_libraries_are_refused_unless_float64(library: str, reducer: Any) -> None:
    module = pytest.importorskip(library)
    narrow_type = "UInt8" if library == "pandas" else module.UInt8
    series = module.Series([200], dtype=narrow_type)
    for value in (series, series.to_frame(), module.DataFrame({"dtype": np.array([200], "uint8")})):
        with pytest.raises(BadValue, match=f"(?s)of type {type(value).__name__} .*convert it to a numpy array"):
            list(reducer("key", [value] * 6))
    [(_, result)] = reducer("key", [module.DataFrame({"a": [200.0]})] * 6)
    assert result["a"][0] == (1200 if reducer == Sum() else 200)


@pytest.mark.parametrize(
    "values",
    [[np.timedelta64(2**62, "ns")] * 2, [np.timedelta64(-(2**62), "ns")] * 3, [np.array([1, 2**62], "m8[s]")] * 4,
     [np.timedelta64(300_000, "D"), np.timedelta64(1, "ns")]],
)  # fmt: skip
def test_sum_of_timedeltas_that_overflows_is_refused(values: list[Any]) -> None:
    with pytest.raises(BadValue, match="does not fit in timedelta64"):
        list(Sum()("key", values))


def test_sum_of_timedeltas_keeps_nat_and_mixes_units() -> None:
    [(_, total)] = Sum()("key", [np.array([1, -1, "NaT"], "m8[s]"), np.array([5, -5, 5], "m8[ms]")])
    assert total.tolist() == [timedelta(milliseconds=1005), timedelta(milliseconds=-1005), None]


def test_duration_that_overflows_in_the_finer_unit_is_refused() -> None:
    with pytest.raises(BadValue, match="use a coarser unit"):
        list(Sum()("k", [np.timedelta64(250_000, "D"), np.timedelta64(1, "ns")]))
