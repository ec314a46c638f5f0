"""Text output: exactly one line per pair, regardless of its contents."""

import io
import json
from collections.abc import Iterator
from datetime import date
from decimal import Decimal
from enum import IntEnum, StrEnum
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import jobrunner as jr
from jobrunner.data.formats.outputs import BadOutput
from jobrunner.data.formats.textual.text import TextWriter, format_text, json_default
from jobrunner.support.errors import SpecError


def text(*pairs: Any) -> bytes:
    file = io.BytesIO()
    assert TextWriter(file).write_pairs(pairs) == len(pairs)
    return file.getvalue()


@pytest.mark.parametrize(
    ("value", "written"),
    [
        ("plain é", "plain é"), ("a\tb\nc\rd\\e", r"a\tb\nc\rd\\e"), ("", ""), (None, ""), (1.0, "1.0"),
        (float("inf"), "inf"), (0.1, "0.1"), (-5, "-5"), (1 << 70, str(1 << 70)), (True, "true"),
        (b"a\t\x00\xff\\", r"a\x09\x00\xff\\"), (("a\t", 1, None), r'["a\t", 1, null]'), ({"a": [1.5]}, '{"a": [1.5]}'),
        (Decimal("1.50"), "1.50"), (date(2020, 1, 2), '"2020-01-02"'), ((Decimal("1.50"),), '["1.50"]'),
        (np.float64(1.5), "1.5"), (np.int64(3), "3"), (IntEnum("E", ["A"]).A, "1"), (StrEnum("S", ["A"]).A, "a"),
        (Fraction(1, 3), "1/3"), ((Fraction(1, 3),), '["1/3"]'),
    ],
)  # fmt: skip
def test_values_are_written_in_documented_format(value: Any, written: str) -> None:
    """Users' scripts parse these files."""
    assert format_text(value) == written
    assert text((value, "x"), ("y", value)) == f"{written}\tx\ny\t{written}\n".encode()


plain = st.text(st.characters(codec="utf-8"), max_size=5) | st.integers()


scalars = [plain, st.text("a\t\n\r\\"), st.none(), st.booleans(), st.floats(), st.dates(), st.decimals(), st.binary()]
nested = st.recursive(st.one_of(scalars), lambda item: st.lists(item) | st.tuples(item, item), max_leaves=4)
columns = st.one_of(st.lists(item, max_size=4) for item in (*scalars, nested))


@given(st.builds(zip, columns, columns).map(list))
def test_chunk_is_written_like_individual_pairs(pairs: list[Any]) -> None:
    """The fast and slow paths must agree."""
    assert text(*pairs) == "".join(f"{format_text(key)}\t{format_text(value)}\n" for key, value in pairs).encode()


@given(nested)
def test_containers_are_written_as_by_json_dumps(value: Any) -> None:
    assert format_text([value]) == json.dumps([value], ensure_ascii=False, default=json_default)


def test_reused_keys_values_and_pairs_are_captured_when_yielded() -> None:
    def pairs() -> Iterator[Any]:
        inner, pair = [0], ["k", 0]
        for inner[0] in range(2):
            pair[1] = inner[0]
            yield from [pair, (inner, 1), (1, (inner,))]

    file = io.BytesIO()
    TextWriter(file).write_pairs(pairs())
    assert file.getvalue() == b"k\t0\n[0]\t1\n1\t[[0]]\nk\t1\n[1]\t1\n1\t[[1]]\n"


def test_cycle_is_rejected_and_does_not_affect_later_values() -> None:
    value: list[Any] = []
    value.append(value)
    with pytest.raises(BadOutput, match="Circular reference"):
        text(("a", value))
    value[0] = 1
    assert text(("a", value)) == b"a\t[1]\n"


def test_non_utf8_bytes_round_trip() -> None:
    line = b"caf\xe9\xff".decode("utf-8", "surrogateescape")
    assert text((line, 1)) == b"caf\xe9\xff\t1\n"
    assert text((line + "\ud800", 1)) == b"caf\xe9\xff\\ud800\t1\n"


def test_numbers_of_any_size_are_written_in_decimal() -> None:
    assert text(("a", 10**5000)) == b"a\t1" + b"0" * 5000 + b"\n"


@pytest.mark.parametrize("value", [{1}, object(), 1j])
def test_error_names_unserializable_value(value: Any) -> None:
    with pytest.raises(BadOutput, match="cannot be written as text"):
        text(("a", value))


@pytest.mark.parametrize("pair", ["ab", ("a",), (1, 2, 3), 5])
def test_non_pair_is_rejected(pair: Any) -> None:
    with pytest.raises(BadOutput, match="pairs"):
        text(("a", 1), pair)


def written(format: Any, pairs: list[Any], directory: Path) -> Any:
    job = jr.Job(map=lambda pair: [pair], output_format=format)
    job.run(items=pairs, output=directory / "out", inline=True, mappers=1)
    return jr.open_output(directory / "out")


@pytest.mark.parametrize(("format", "key"), [("hadoop", "a"), ("lines", "a\t"), (jr.Csv(delimiter=";"), "a")])
def test_arrow_reads_delimited_pairs(format: Any, key: str, tmp_path: Path) -> None:
    table = written(format, [(key, 1)], tmp_path).arrow().to_table()
    assert list(table.to_pydict().values()) == [["a"], ["1"]]


@pytest.mark.parametrize("format", ["lines", jr.FixedLength(2)])
def test_pairs_without_a_separator_are_not_guessed(format: Any, tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="end of the key"):
        list(written(format, [("a", "b")], tmp_path))


@pytest.mark.parametrize("format", ["text", jr.Csv(delimiter=";")])
def test_none_among_strings_is_read_back(format: Any, tmp_path: Path) -> None:
    pairs = [("", None), ("a", "b,c")]
    assert list(written(format, pairs, tmp_path)) == pairs
