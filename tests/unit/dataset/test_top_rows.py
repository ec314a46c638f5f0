"""Selecting the first rows without sorting agrees with a full sort."""

from decimal import Decimal

import pyarrow as pa
from hypothesis import given
from hypothesis import strategies as st

from jobrunner.dataset.operators.tables.keys import SortKey, sort_order, top_rows

KINDS = [
    (pa.int64(), [-(2**63), 0, 1, 2**63 - 1]),
    (pa.uint64(), [0, 1, 2**64 - 1]),
    (pa.float64(), [float("-inf"), -0.0, 0.0, float("inf"), float("nan")]),
    (pa.bool_(), [False, True]),
    (pa.string(), ["", "a", "a\0", "é"]),
    (pa.large_binary(), [b"", b"\x7f", b"\xff"]),
    (pa.dictionary(pa.int8(), pa.string()), ["z", "a", "m"]),
    (pa.decimal128(38, 2), [Decimal("-1e30"), Decimal("0.01"), Decimal("1e30")]),
    (pa.decimal256(60, 0), [Decimal("-1e50"), Decimal(1)]),
    (pa.list_(pa.int64()), [[], [None], [1], [1, 0]]),
    (pa.null(), []),
]


@given(data=st.data(), rows=st.integers(1, 30), count=st.integers(0, 32))
def test_top_rows_are_those_of_a_stable_sort(data: st.DataObject, rows: int, count: int) -> None:
    columns = {}
    for number, (data_type, choices) in enumerate(data.draw(st.lists(st.sampled_from(KINDS), min_size=1, max_size=3))):
        values = data.draw(st.lists(st.sampled_from([*choices, None]), min_size=rows + 1, max_size=rows + 1))
        columns[f"key{number}"] = pa.array(values, data_type).slice(1)
    batch = pa.record_batch(columns)
    keys = [SortKey(name, descending=data.draw(st.booleans()), nulls_last=data.draw(st.booleans())) for name in columns]

    assert top_rows(batch, keys, count).tolist() == sorted(sort_order(batch, keys)[:count].tolist())
