"""count_words() and split_words(): the words of str.split(), in columns."""

from collections import Counter
from unittest.mock import patch

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner import Count, Job, SpecError, Sum, count_words, split_words, words
from jobrunner.shuffle.kernels import key_counts
from jobrunner.testing import run_inline

SPACES = [chr(code) for code in range(0x110000) if chr(code).isspace()]
letters = st.sampled_from([*SPACES, *"ab\x00é日", "word", "longer than eight", "\U0001f600"])
lines = st.lists(
    st.text(st.sampled_from("abc \t"), max_size=9) | st.lists(letters, max_size=9).map("".join), max_size=8
)


@settings(max_examples=100, deadline=None)
@given(lines)
def test_counts_are_those_of_split(given_lines: list[str]) -> None:
    """A white space that only str.split() knows would glue two words together."""
    expected = Counter(word for line in given_lines for word in line.split())
    assert dict(run_inline(Job(map=count_words(), reduce=Sum()), given_lines)) == expected


@settings(max_examples=25, deadline=None)
@given(lines)
def test_counts_are_the_same_however_often_they_are_folded(given_lines: list[str]) -> None:
    """Memory is bounded by giving counts out in parts: a part lost or doubled would be silent."""
    counter = words.WordCounter()
    found: Counter[str] = Counter()
    with patch.multiple(words, _CHUNK_BYTES=3, _SHORT_MAX=4), patch.object(key_counts, "_LONG_BYTES_MAX", 32):
        for line in [line for line in given_lines if line]:
            _add(found, counter(line.encode()))
        _add(found, counter.close())
    assert found == Counter(word for line in given_lines for word in line.split())


def test_words_around_the_size_of_an_integer_are_told_apart() -> None:
    """Up to 8 bytes a word is an integer: one cut off there, or padded with a zero it does not have, is another."""
    given_lines = ["abcdefg abcdefgh abcdefghi abcdefghij", "abcdefgh a\x00 a \x00a", "日本é  日本éa abcdefgh"]
    expected = Counter(word for line in given_lines for word in line.split())
    assert dict(run_inline(Job(map=count_words(), reduce=Sum()), given_lines)) == expected
    for zeros in (given_lines[:1], given_lines[2:]):
        expected = Counter(word for line in zeros for word in line.split())
        assert dict(run_inline(Job(map=count_words(), reduce=Sum()), zeros)) == expected


@settings(max_examples=100, deadline=None)
@given(st.lists(st.none() | lines.map("\n".join)), st.sampled_from([pa.string(), pa.large_string(), pa.string_view()]))
def test_split_words_gives_what_split_gives(texts: list[str | None], kind: pa.DataType) -> None:
    """It finds words in all texts at once: two of them must not grow together, nor a piece end within one."""
    column = pa.array(["of another batch", *texts], kind).slice(1)
    expected = [word for text in texts if text is not None for word in text.split()]
    with patch.object(words, "_CHUNK_BYTES", 3):
        found = split_words(column)
    found.validate(full=True)
    assert found.type == pa.string() and found.to_pylist() == expected
    assert split_words(pa.chunked_array([column, column])).to_pylist() == expected * 2
    assert split_words(pa.chunked_array([], kind)).to_pylist() == []


def _add(found: Counter[str], table: object) -> None:
    if table is not None:
        for key, value in zip(table["key"].to_pylist(), table["value"].to_pylist(), strict=True):  # type: ignore[index]
            found[key] += value


@pytest.mark.parametrize("reduce", [None, Count()])
def test_counts_that_nobody_adds_are_refused(reduce: object) -> None:
    """count_words() gives a word more than once: Count() would count the parts."""
    with pytest.raises(SpecError, match="reduce: found"):
        Job(map=count_words(), reduce=reduce)
