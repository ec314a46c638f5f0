"""Text records that end at a delimiter."""

import gzip
import random
from itertools import pairwise

import pytest

import jobrunner as jr
from jobrunner.data.formats.readers import open_range
from jobrunner.data.formats.textual import delimited_text
from jobrunner.data.storage.filesystem import stat_input


@pytest.mark.parametrize("delimiter", ["\n\n", "ab", "aba", "é", "\r\n", "\na\n"])
def test_ranges_give_each_record_once(tmp_path, monkeypatch, delimiter):
    """Delimiters that overlap, as in three line breaks, must be counted from the same place by all tasks."""
    monkeypatch.setattr(delimited_text, "_LOOK_BACK_BYTES", 1)
    rng = random.Random(delimiter)
    path = tmp_path / "in"
    for _ in range(300):
        monkeypatch.setattr(delimited_text, "BLOCK_BYTES", rng.choice([1, 3, 100]))
        text = "".join(rng.choices(["\n", "\n", "\r\n", "a", "b", "é", "x", delimiter], k=rng.randint(1, 25)))
        path.write_bytes(text.encode(rng.choice(["utf-8", "utf-8-sig"])))
        file = stat_input(str(path))
        cuts = sorted({0, file.bytes, *rng.choices(range(file.bytes), k=rng.randrange(8))})
        ranges = [jr.ByteRange(file, start, end, jr.ReadContext()) for start, end in pairwise(cuts)]
        records = [
            record for each in ranges for some in open_range(jr.Text(delimiter=delimiter), each) for record in some
        ]

        expected = (text.replace("\r\n", "\n") if delimiter[0] == "\n" else text).split(delimiter)
        assert records == (expected if expected[-1] else expected[:-1]), (text, cuts)


@pytest.mark.parametrize(
    "encode", [str.encode, lambda text: text.encode("utf-16"), lambda text: gzip.compress(text.encode())]
)
def test_paragraphs_are_records(tmp_path, encode):
    paragraphs = [f"Name: p{number}\nSize: {number}" for number in range(500)]
    (tmp_path / "in").write_bytes(encode("\n\n".join(paragraphs)))
    records = jr.read_text(tmp_path / "in", delimiter="\n\n")
    assert records.collect(inline=True, settings={"input.split_bytes": 900}) == paragraphs


def test_record_is_skipped_or_refused_as_a_whole(tmp_path):
    (tmp_path / "in").write_bytes(b"a\nb\n\nc\n\xff\n\nd")
    assert jr.read_text(tmp_path / "in", delimiter="\n\n", on_error="skip").collect(inline=True) == ["a\nb", "d"]
    (tmp_path / "in").write_bytes(b"a\n\n" + b"b\n" * 1000)
    with pytest.raises(jr.JobrunnerError, match=r"line 3 .*line_bytes_max"):
        jr.read_text(tmp_path / "in", delimiter="\n\n").collect(inline=True, settings={"input.line_bytes_max": 1024})
