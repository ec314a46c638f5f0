"""count_words() and split_words() find the same words as str.split()."""

from collections import Counter
from unittest.mock import patch

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner import Count, Job, SpecError, Sum, count_words, split_words
from jobrunner.engine.shuffle.kernels import key_counts, words
from jobrunner.testing import run_inline

SPACES = [chr(code) for code in range(0x110000) if chr(code).isspace()]
letters = st.sampled_from([*SPACES, *"ab\x00é日", "word", "longer than eight", "\U0001f600"])
lines = st.lists(
    st.text(st.sampled_from("abc \t"), max_size=9) | st.lists(letters, max_size=9).map("".join), max_size=8
)


@settings(max_examples=100)
@given(lines)
def test_counts_match_str_split(given_lines: list[str]) -> None:
    """Missing a whitespace character that str.split() recognizes would merge two words."""
    expected = Counter(word for line in given_lines for word in line.split())
    assert dict(run_inline(Job(map=count_words(), reduce=Sum()), given_lines)) == expected


@settings(max_examples=25)
@given(lines)
def test_counts_do_not_depend_on_flush_frequency(given_lines: list[str]) -> None:
    """Counts are emitted in parts to bound memory, and a lost or duplicated part would go unnoticed."""
    counter = words.WordCounter()
    found: Counter[str] = Counter()
    with patch.multiple(words, _CHUNK_BYTES=3, _SHORT_MAX=4), patch.object(key_counts, "_LONG_BYTES_MAX", 32):
        for line in [line for line in given_lines if line]:
            _add(found, counter(line.encode()))
        _add(found, counter.close())
    assert found == Counter(word for line in given_lines for word in line.split())


def test_words_around_8_bytes_are_distinguished() -> None:
    """Words of up to 8 bytes are packed into integers, so truncation or zero padding could merge distinct words."""
    given_lines = ["abcdefg abcdefgh abcdefghi abcdefghij", "abcdefgh a\x00 a \x00a", "日本é  日本éa abcdefgh"]
    expected = Counter(word for line in given_lines for word in line.split())
    assert dict(run_inline(Job(map=count_words(), reduce=Sum()), given_lines)) == expected
    for zeros in (given_lines[:1], given_lines[2:]):
        expected = Counter(word for line in zeros for word in line.split())
        assert dict(run_inline(Job(map=count_words(), reduce=Sum()), zeros)) == expected


@settings(max_examples=100)
@given(st.lists(st.none() | lines.map("\n".join)), st.sampled_from([pa.string(), pa.large_string(), pa.string_view()]))
def test_split_words_matches_str_split(texts: list[str | None], kind: pa.DataType) -> None:
    """All strings are split at once, so words must not merge across strings or break at chunk boundaries."""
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
def test_count_words_requires_summing_reducer(reduce: object) -> None:
    """count_words() emits partial counts for a word, and Count() would count those instead of adding them."""
    with pytest.raises(SpecError, match="reduce: found"):
        Job(map=count_words(), reduce=reduce)
