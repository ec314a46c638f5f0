"""Building, printing and taking apart expressions."""

import pickle
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import date
from decimal import Decimal
from functools import partial

import numpy as np
import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.dataset.expressions.functions import can_fail
from jobrunner.dataset.expressions.tree import columns_in, conjuncts, disjuncts, functions_in, substitute
from jobrunner.engine.program.fingerprint import Fingerprinter
from jobrunner.engine.shipping.loop_variables import check_loop_variables

A = jr.col("a")
B = jr.col("b")


@pytest.mark.parametrize(
    "code",
    [
        'col("a") * (1 - col("b"))',
        '(col("a") >= date(2026, 1, 31)) & col("b").is_null() & ~(col("c") == "x")',
        '(col("a") | col("b")) & (col("c") | col("d"))',
        '(-col("a")).round(2).is_between(Decimal("0.50"), col("b"), closed="left")',
        'when(col("a") > 1).then(lit("x")).when(col("b")).then(col("c")).otherwise(None)',
        'coalesce(col("a"), lit("b"), 0).fill_null("c").is_in([1, None])',
        'col("a").str.replace_all("x", "y", literal=True).str.slice(0, 2).cast("int32")',
        'col("a").struct.field("b").str.to_datetime(time_zone="UTC").dt.truncate("1d")',
        "lit(1) + 2",
    ],
)
def test_expression_prints_as_written(code: str) -> None:
    names = {"col": jr.col, "lit": jr.lit, "when": jr.when, "coalesce": jr.coalesce, "date": date, "Decimal": Decimal}
    expression = eval(code, names)
    assert repr(pickle.loads(pickle.dumps(expression))) == code


def test_bare_strings_follow_polars() -> None:
    assert columns_in(jr.when("a").then("b").otherwise("c")) == ("a", "b", "c")
    assert columns_in(jr.coalesce("b", "a", "b").is_between("c", "d")) == ("b", "a", "c", "d")
    assert columns_in((A + "x").fill_null("y") == "z") == ("a",)


async def fetch() -> None:
    pass


def generate() -> Iterator[int]:
    yield 1


class WithSetup:
    def setup(self) -> None:
        pass

    def __call__(self) -> None:
        pass


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda: A > 1 and B > 1, "write &"),
        (lambda: 1 < A < 2, "is_between"),
        (lambda: A > 1 & B > 1, "parentheses"),
        (lambda: A in [1, 2], "is_in"),
        (lambda: "x" in A, "str.contains"),
        (lambda: A == None, "is_null"),  # noqa: E711
        (lambda: A.is_in("abc"), "a list"),
        (lambda: A + jr.when(B), r"without \.then"),
        (lambda: A + object(), "cannot be a constant"),
        (lambda: A.cast("integer"), "alias"),
        (lambda: A.str.contains(B), "a string"),
        (lambda: A.is_between(1, 2, closed="open"), "'none'"),
        (lambda: jr.when(A).then(1).otherwise(2).otherwise(3), "cannot follow"),
        (lambda: jr.apply(len, "a"), "type="),
        (lambda: jr.apply(fetch, type="int64"), "fetch is async"),
        (lambda: jr.apply(generate, type="int64"), "yields"),
        (lambda: jr.apply(WithSetup, type="int64"), "setup_slot"),
    ],
)
def test_mistake_names_fix(mistake: Callable[[], object], message: str) -> None:
    with pytest.raises(jr.SpecError, match=message):
        mistake()


def test_missing_method_names_fix() -> None:
    for owner, name, message in [(A, "alias", "keyword"), (A, "sum", "jr.Sum"), (A.str, "lower", "to_lowercase")]:
        with pytest.raises(AttributeError, match=message):
            getattr(owner, name)


@pytest.mark.parametrize(
    ("code", "advice"),
    [
        ("A.sin()", "if Polars has sin, write the whole expression with pl.col"),
        ("A.list.sum()", "if Polars has list.sum"),
        ("jr.sum_horizontal(A)", "if Polars has sum_horizontal"),
        ("A.n_unique()", "jr.CountDistinct"),
        ("jr.First('a').over('b')", "join"),
        ("jr.Sum('a') / jr.Count()", "with_columns"),
        ("jr.read_cvs", "the readers are .*read_csv"),
        ("jr.from_item", "did you mean from_items"),
        ("jr.len()", "jr.Count"),
        ("A.fill_null(strategy='zero')", r"takes \(value\); if Polars"),
        ("A.str.split(',', inclusive=True)", "if Polars"),
        ("jr.col('a', 'b')", "if Polars"),
        ("A ^ B", "if Polars"),
        ("A.list[0]", "list.get"),
    ],
)
def test_what_is_missing_points_to_what_works(code: str, advice: str) -> None:
    with pytest.raises((AttributeError, TypeError), match=advice):
        eval(code)


def test_over_union_and_filter_take_several_arguments() -> None:
    first, *others = (jr.from_arrow(pa.table({"a": [1, 2], "b": [b, b]})) for b in (5, 6, 5))
    rows = first.union(*others).with_columns(n=jr.row_number().over("a", "b"), total=jr.Sum("b").over("a", B))
    assert rows.filter(A == 1, B == 5).collect() == [{"a": 1, "b": 5, "n": n, "total": 10} for n in (1, 2)]
    with pytest.raises(jr.SpecError, match="one function"):
        rows.filter(A == 1, bool)


def test_constants_become_plain_values() -> None:
    assert str(A.is_in(np.array([1, 2])) & (np.float32(0.5) * A < np.datetime64("2026-01-31"))) == (
        'col("a").is_in([1, 2]) & ((0.5 * col("a")) < date(2026, 1, 31))'
    )


def test_parts_of_expression() -> None:
    called = jr.apply(len, "b", type="int64")
    condition = A.is_between(1, 2) & ((called > 1) | (called < 0))
    low, high, either = conjuncts(condition)
    assert [str(low), str(high), len(disjuncts(either))] == ['col("a") >= 1', 'col("a") <= 2', 2]
    assert [can_fail(low), can_fail(either)] == [False, True]
    swapped = substitute(condition, {"a": B, "b": A})
    assert (columns_in(swapped), functions_in(swapped)) == (("b", "a"), (len,))


def test_fingerprint_covers_function_and_constants() -> None:
    def fingerprint(function: Callable[..., object], constant: object, kind: str = "int64") -> bytes:
        return Fingerprinter(lambda module: module == __name__).fingerprint(jr.apply(function, A + constant, type=kind))

    prints = [
        fingerprint(lambda a: 1, 1),
        fingerprint(lambda a: 2, 1),
        fingerprint(lambda a: 1, 1.0),
        fingerprint(lambda a: 1, 1, "int32"),
        fingerprint(partial(max, 1), 1),
    ]
    assert len(set(prints)) == len(prints)
    assert fingerprint(lambda a: 1, 1) == prints[0]


def test_apply_points_to_map_for_its_options() -> None:
    with pytest.raises(jr.SpecError, match=r"map\(function, on_error="):
        jr.apply(int, "a", type="int64", on_error="skip")
    with pytest.raises(TypeError, match="did you mean type"):
        jr.apply(int, "a", typ="int64")


def test_function_from_loop_is_refused() -> None:
    expressions = [jr.apply(lambda a: a + step, "a", type="int64") for step in range(2)]  # noqa: B023
    with pytest.raises(jr.SpecError, match="step=step"):
        check_loop_variables(functions_in(expressions[0]))


def test_building_does_not_import_arrow() -> None:
    code = "import sys, jobrunner as jr; str(jr.col('a').is_in({1, 2}) & True); print('pyarrow' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "False\n"
