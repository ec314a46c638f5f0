"""Keys of two kinds give the right answer or an error, with and without a schema."""

from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr

AMOUNTS = ["19.99", "25.00", "7.10"]
DECIMALS = pa.table({"amount": pa.array(map(Decimal, AMOUNTS), pa.decimal128(10, 2)), "invoice": [0, 1, 2]})
FLOATS = pa.table({"amount": list(map(float, AMOUNTS))})
FORMS = {"table": jr.from_arrow, "records": lambda table: jr.from_items(table.to_pylist())}

NAIVE, AWARE = datetime(2026, 3, 4, 9), datetime(2026, 3, 2, 9, tzinfo=UTC)


@pytest.fixture(autouse=True)
def _inline():
    with jr.configure(inline=True):
        yield


MATCHES = {
    "shuffled": lambda left, right: left.join(right, on="amount", broadcast=False),
    "broadcast": lambda left, right: left.join(right, on="amount", how="anti", broadcast=True),
    "by function": lambda left, right: left.join(right, on=lambda row: row["amount"], how="semi"),
    "skip_existing": lambda left, right: left.skip_existing(right, on="amount"),
}


@pytest.mark.parametrize("match", MATCHES)
@pytest.mark.parametrize("forms", [("table", "table"), ("records", "table"), ("records", "records")], ids="-".join)
def test_float_key_is_not_matched_with_decimals(match, forms):
    floats, decimals = FORMS[forms[0]](FLOATS), FORMS[forms[1]](DECIMALS)
    for left, right in ((floats, decimals), (decimals, floats)):
        with pytest.raises(jr.JobrunnerError, match=r"float on one side and a decimal on the other.*cast\(\)"):
            MATCHES[match](left, right).collect()


@pytest.mark.parametrize("form", FORMS)
def test_float_key_matches_decimals_without_places(form):
    whole = pa.table({"amount": pa.array([Decimal(25)], pa.decimal128(10, 0))})
    assert FORMS[form](FLOATS).join(FORMS[form](whole), on="amount").collect() == [{"amount": 25.0}]


def test_merge_refuses_floats_for_a_decimal_key_but_parses_text(tmp_path):
    table = tmp_path / "invoices"
    jr.from_arrow(DECIMALS).write_delta(table)
    with pytest.raises(jr.SpecError, match="decimal"):
        jr.from_arrow(FLOATS.append_column("invoice", [[7, 8, 9]])).write_delta(table, mode="merge", on="amount")

    (tmp_path / "new.csv").write_text("amount,invoice\n19.99,7\n")
    jr.read_csv(tmp_path / "new.csv").write_delta(table, mode="merge", on="amount")
    assert sorted(row["invoice"] for row in jr.read_delta(table).collect()) == [1, 2, 7]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("rows", [1, 3])
def test_decimal_column_compares_with_floats_as_it_subtracts(form, rows):
    both = DECIMALS.append_column("paid", FLOATS["amount"]).slice(0, rows)
    paid, amount = jr.col("paid"), jr.col("amount")
    compared = FORMS[form](both).select(less=paid < amount, same=amount == paid, open=amount - paid)
    assert compared.collect() == [{"less": False, "same": True, "open": 0.0}] * rows


@pytest.mark.parametrize("float_type", [pa.float64(), pa.float32()], ids=str)
def test_decimal_constant_finds_its_float_also_in_statistics(float_type, tmp_path):
    pq.write_table(FLOATS.cast(pa.schema({"amount": float_type})), tmp_path / "a.parquet", row_group_size=1)
    amount = jr.col("amount")
    for constant in map(Decimal, AMOUNTS):
        for condition in (amount == constant, amount.is_in([constant]), (amount >= constant) & (constant >= amount)):
            assert jr.read_parquet(tmp_path / "a.parquet").filter(condition).count() == 1


ORDERS = {
    "sort": lambda rows: rows.sort("key"),
    "top": lambda rows: rows.sort(["group", "key"]).limit(1),
    "function": lambda rows: rows.sort(lambda row: row["key"]),
    "window": lambda rows: rows.with_columns(place=jr.row_number().over("group", order_by="key")),
    "sort_by": lambda rows: rows.groupby("group").map_groups(lambda _, group: list(group), sort_by="key"),
    "sort_by two": lambda rows: rows.groupby("group").map_groups(lambda _, group: [], sort_by=["group", "key"]),
}
MIXTURES = {
    "zones": (NAIVE, AWARE),
    "dates": (date(2026, 3, 4), NAIVE),
    "bytes": ("a", b"b"),
    "tuples": (1, (2,)),
}


def rows_with(*keys):
    return jr.from_items([{"group": 1, "key": key} for key in keys])


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("mixture", MIXTURES)
@pytest.mark.ci_cases("zones-*", "*-sort_by")
def test_values_that_python_cannot_order_are_refused(order, mixture):
    with pytest.raises(jr.TaskError, match=r"is sometimes .* and sometimes"):
        ORDERS[order](rows_with(*MIXTURES[mixture])).collect()


@pytest.mark.parametrize("order", ["sort", "sort_by"])
def test_all_numbers_and_none_still_sort_together(order):
    ordered = ORDERS[order](rows_with(None, Decimal("2.5"), 3, 0.5)).collect()
    assert [row["key"] for row in ordered] == [0.5, Decimal("2.5"), 3, None]


def test_function_may_tag_its_kinds_but_not_mix_zones():
    tagged = rows_with("b", 2, "a", 1).sort(lambda row: (isinstance(row["key"], str), row["key"]))
    assert [row["key"] for row in tagged.collect()] == [1, 2, "a", "b"]
    with pytest.raises(jr.TaskError, match="time zone"):
        rows_with(NAIVE, AWARE).sort(lambda row: (row["group"], row["key"])).collect()


def test_join_drops_no_rows_of_the_kind_that_one_side_lacks():
    with pytest.raises(jr.TaskError, match="time zone"):
        rows_with(NAIVE, AWARE).join(rows_with(AWARE).select("key"), on="key").collect()


def test_window_partitions_may_mix_kinds():
    numbered = rows_with(NAIVE, AWARE, "a").with_columns(place=jr.row_number().over("key", order_by="group"))
    assert [row["place"] for row in numbered.collect()] == [1, 1, 1]
