"""One answer to each question about types, whichever way the data takes."""

from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

import jobrunner as jr
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.rows import column_of, row_type
from jobrunner.data.columns.types import NoCommonType, wider_type
from jobrunner.data.formats.values.batches import batches_of
from jobrunner.data.formats.values.types import PairTypes
from jobrunner.dataset.expressions.evaluation import Evaluator
from jobrunner.support.spec.column_types import merge_row_types

SCALARS = [
    None,
    True,
    1,
    2**63,
    0.5,
    "a",
    b"a",
    Decimal("1.50"),
    date(2026, 1, 2),
    time(3),
    timedelta(1),
    np.int8(1),
    np.float32(1),
    datetime(2026, 1, 2),
    datetime(2026, 1, 2, tzinfo=timezone(timedelta(hours=5.5))),
    datetime(2026, 1, 2, tzinfo=UTC),
    datetime(2026, 1, 2, tzinfo=ZoneInfo("Europe/Oslo")),
]


@given(st.lists(st.sampled_from(["list", "struct"]), max_size=2), st.sampled_from(SCALARS))
def test_masters_merge_types_as_datasets_do(nesting, scalar):
    def nested_type(value):
        for level in nesting:
            value = [value] if level == "list" else {"a": value}
        return column_of([value]).type

    one = nested_type(scalar)
    for other in map(nested_type, SCALARS):
        expected = None
        with suppress(NoCommonType):
            expected = row_type(wider_type(one, other))
        assert merge_row_types(row_type(one), row_type(other)) == expected


def test_batches_have_the_types_of_an_output():
    for value in SCALARS:
        rows = [{"bare": value, "nested": [{"a": value}]}] * 2
        (batch,) = batches_of(rows)
        assert batch.to_struct_array() == column_of(rows)


def test_zone_of_dateutil_keeps_its_name():
    tz = pytest.importorskip("dateutil.tz")
    for zone, name in ((tz.tzutc(), "UTC"), (tz.gettz("Europe/Oslo"), "Europe/Oslo")):
        moment = datetime(2026, 1, 2, tzinfo=zone)
        column = column_of([moment])
        (batch,) = batches_of([{"moment": moment}])
        assert column.type.tz == name
        assert batch["moment"] == column


def test_signed_and_unsigned_integers_meet_as_decimals():
    batch = pa.record_batch({"a": [-1, None], "b": pa.array([0, 2**63], pa.uint64())})
    (result,) = Evaluator([jr.coalesce("a", "b")]).evaluate(batch)
    assert result.type == wider_type(*batch.schema.types) == pa.decimal128(38, 0)
    assert result.to_pylist() == [-1, 2**63]


@pytest.mark.parametrize("is_stored", [False, True])
def test_every_layout_of_lists_converts_to_every_other(is_stored):
    layouts = [pa.list_, pa.large_list, pa.list_view, pa.large_list_view, lambda item: pa.list_(item, 2)]
    for source in layouts:
        column = pa.array([[0, 0], None, [1, None], None, [2, 3]], source(pa.int8()))[1:]
        for target in layouts:
            converted = conform(column, target(pa.int64()), is_stored=is_stored)
            converted.validate(full=True)
            assert converted.to_pylist() == column.to_pylist()


def test_decimal_keeps_more_digits_than_the_default_context_has() -> None:
    value = Decimal("0." + "1" * 30)
    assert column_of([value]).to_pylist() == [value]


def test_tuples_and_text_in_separate_chunks_are_mixed() -> None:
    apart = PairTypes(blank=False)
    apart.add(["a"], [(1, 2)])
    apart.add(["a"], ["x"])
    together = PairTypes(blank=False)
    together.add(["a", "a"], [(1, 2), "x"])
    assert apart.encoded() == together.encoded()
