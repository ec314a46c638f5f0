"""Text output: exactly one line per pair, regardless of its contents."""

import io
from datetime import date
from decimal import Decimal
from enum import IntEnum, StrEnum
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobrunner.formats.outputs import BadOutput
from jobrunner.formats.text import TextWriter, format_text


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
    ],
)  # fmt: skip
def test_values_are_written_in_documented_format(value: Any, written: str) -> None:
    """Users' scripts parse these files."""
    assert format_text(value) == written
    assert text((value, "x"), ("y", value)) == f"{written}\tx\ny\t{written}\n".encode()


plain = st.text(st.characters(codec="utf-8"), max_size=5) | st.integers()


@given(st.lists(st.tuples(plain | st.none() | st.booleans(), plain)))
def test_chunk_is_written_like_individual_pairs(pairs: list[Any]) -> None:
    """The fast and slow paths must agree."""
    assert text(*pairs) == "".join(f"{format_text(key)}\t{format_text(value)}\n" for key, value in pairs).encode()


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
