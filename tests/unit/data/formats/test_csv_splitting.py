"""The splitters of CSV agree with Python's `csv`, in random dialects, wherever a block ends."""

import csv
import random
from collections.abc import Iterable
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

import jobrunner as jr
from jobrunner.data.formats.csv.arrow_rows import split_with_arrow
from jobrunner.data.formats.csv.dialect import Dialect
from jobrunner.data.formats.csv.rows import RowError, Shape, split
from jobrunner.data.formats.readers import open_range
from jobrunner.data.formats.textual import csv_reader
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.support.errors import BadInput

PIECES = ["a", "b", "7", "é", " ", ",", ";", "\t", '"', "'", "\\", "\n", "\r\n", "\r", "\0", "\ufeff"]
RAGGED = "ragged"
MALFORMED = "malformed"


class Record(NamedTuple):
    offset: int
    fields: Any  # Or RAGGED, or MALFORMED.


def random_dialect(rng: random.Random) -> Dialect:
    quote = rng.choice(['"', '"', '"', "'", ""])
    return Dialect(
        delimiter=rng.choice(",;\t| "),
        quote=quote,
        escape="\\" if quote and rng.random() < 0.1 else "",
        skips_spaces=rng.random() < 0.1,
        empty_is_null=rng.random() < 0.5,
        fills_ragged=rng.random() < 0.2,
    )


def random_text(rng: random.Random, dialect: Dialect, width: int) -> bytes:
    pieces = rng.sample(PIECES, rng.randint(1, 6))
    line_ends = rng.choice([["\n"], ["\n"], ["\r\n"], ["\n", "\r\n", "\r"]])
    # The `csv` module also obeys an escape outside quotes, so such files get no damage.
    damage = 0 if dialect.escape else rng.choice([0, 0, 0.1, 0.3])

    def field() -> str:
        text = "".join(rng.choices(pieces, k=rng.choice([0, 1, 1, 2, 4])))
        quote = dialect.quote
        if dialect.escape:
            return quote + text.replace("\\", "\\\\").replace(quote, "\\" + quote) + quote
        needs_quotes = any(special in text for special in f"{dialect.delimiter}{quote}\r\n")
        if quote and (needs_quotes or rng.random() < 0.1) and rng.random() >= damage / 3:
            return quote + text.replace(quote, 2 * quote) + quote + "x" * (rng.random() < damage / 3)
        return text

    lines = []
    for _ in range(rng.randrange(12)):
        count = rng.randrange(width + 2) if rng.random() < damage else width
        lines.append(dialect.delimiter.join(field() for _ in range(count)) + rng.choice(line_ends))
    text = "".join(lines)
    return (text.rstrip("\r\n") if rng.random() < 0.2 else text).encode()


def reference(data: bytes, dialect: Dialect, width: int) -> list[Record]:
    """Parse with `csv`. After a malformed row, it goes on with the next line."""
    lines = data.splitlines(keepends=True)
    offsets = [0, *accumulate(map(len, lines))]
    quoting: Any = csv.QUOTE_NOTNULL if dialect.empty_is_null else csv.QUOTE_MINIMAL
    reader = csv.reader(
        (line.decode() for line in lines),
        delimiter=dialect.delimiter,
        quotechar=dialect.quote or None,
        escapechar=dialect.escape or None,
        quoting=quoting if dialect.quote else csv.QUOTE_NONE,
        skipinitialspace=dialect.skips_spaces,
        strict=True,
    )
    records = []
    while (first := reader.line_num) < len(lines):
        try:
            row: list[Any] = next(reader) or [None if dialect.empty_is_null else ""]
        except csv.Error:
            records.append(Record(offsets[first], MALFORMED))
            continue
        if width > 1 and dialect.delimiter.encode() not in lines[first] and not lines[first].strip(b" \t\r\n"):
            continue
        if dialect.empty_is_null and not dialect.quote:
            row = [field or None for field in row]
        if dialect.fills_ragged and not "".join(filter(None, row[width:])).strip():
            row = (row + [None] * width)[:width]
        records.append(Record(offsets[first], row if len(row) == width else RAGGED))
    return records


def split_in_blocks(splitter: Any, data: bytes, cuts: list[int], dialect: Dialect, names: list[str]) -> list[Record]:
    """Split blocks, each with the remainder of the one before. A row without a known end is the last, and malformed."""
    records = []
    offset = 0
    for cut in cuts:
        try:
            rows = splitter(data[offset:cut], dialect, Shape(names, names)) if cut > offset else None
        except RowError as error:
            earlier = split_in_blocks(splitter, data[offset : offset + error.offset], [error.offset], dialect, names)
            moved = [Record(offset + record.offset, record.fields) for record in earlier]
            return [*records, *moved, Record(offset + error.offset, MALFORMED)]
        if rows is None:
            continue
        columns = [getattr(rows.columns[name], "to_pylist", rows.columns[name].__iter__)() for name in names]
        fields: dict[int, Any] = {
            rows.index_of(number): list(row) for number, row in enumerate(zip(*columns, strict=True))
        }
        assert len(fields) == rows.count
        fields |= {index: MALFORMED if row.is_malformed else RAGGED for index, row in rows.bad.items()}
        records += [Record(offset + start, fields.pop(index)) for index, start in enumerate(rows.starts[:-1])]
        assert not fields
        offset += len(rows.data)
    return [*records, Record(offset, MALFORMED)] if offset < len(data) else records


def check_splitters(seed: int) -> None:
    rng = random.Random(seed)
    while (dialect := random_dialect(rng)).skips_spaces and (dialect.delimiter == " " or dialect.escape):
        pass
    names = list("abcd"[: rng.randint(1, 4)])
    data = random_text(rng, dialect, len(names))
    expected = reference(data, dialect, len(names))
    line_ends = [index + 1 for index, code in enumerate(data) if code == ord("\n")]
    for splitter in (split, split_with_arrow):
        cuts = [*(end for end in line_ends if rng.random() < 0.3), len(data)]
        records = split_in_blocks(splitter, data, cuts, dialect, names)
        context = f"seed {seed}: {splitter.__name__} of {data!r} at {cuts} in {dialect}"
        if all(record.fields != MALFORMED for record in expected):
            assert records == expected, context
        else:
            # The splitter may give up at a malformed row, or at a row of several lines after one.
            *known, last = records
            assert known == expected[: len(known)], context
            assert records == expected or last == (expected[len(known)].offset, MALFORMED), context
            assert any(record.fields == MALFORMED for record in expected[: len(records)]), context


def check_reader(seed: int, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The reader adds encodings, the header, tiny blocks and skipping. It may fail only if a row is malformed."""
    rng = random.Random(seed)
    dialect = Dialect(delimiter=rng.choice(",;|"), quote=rng.choice(['"', "'", ""]), fills_ragged=rng.random() < 0.2)
    names = list("abc"[: rng.randint(1, 3)])
    body = random_text(rng, dialect, len(names)).replace("\ufeff".encode(), b"").replace(b"\0", b"")
    header = f"{dialect.delimiter.join(names)}\n".encode()
    encoding = rng.choice(["utf-8", "latin-1", "ascii"])
    path.write_bytes(header + (body.decode().encode("latin-1") if encoding == "latin-1" else body))

    records = reference(body, dialect, len(names))
    expected = []
    for (start, fields), (end, _) in pairwise([*records, Record(len(body), None)]):
        is_bad = fields in (RAGGED, MALFORMED) or (encoding == "ascii" and not body[start:end].isascii())
        offset = len(header) + (len(body[:start].decode()) if encoding == "latin-1" else start)
        expected.append((offset, None if is_bad else fields))

    ragged: Any = "fill" if dialect.fills_ragged else "fail"
    format = jr.Csv(delimiter=dialect.delimiter, quote=dialect.quote, header=True, encoding=encoding, ragged=ragged)
    monkeypatch.setattr("jobrunner.data.formats.textual.blocks.HEAD_BYTES", 4)
    for name in ("BLOCK_BYTES", "LIST_BYTES", "BATCH_BYTES"):
        monkeypatch.setattr(csv_reader, name, rng.choice([5, 9, 30, 1_000]))
    file = stat_input(str(path))
    found: list[Any] = []
    context = jr.ReadContext(skip_record=lambda at, *_: found.append((at.offset, None)))
    for batches in (False, True):
        found.clear()
        reader = open_range(format, jr.ByteRange(file, 0, file.bytes, replace(context, batches=batches)))
        try:
            for rows in (batch.to_pylist() for batch in reader.batches()) if batches else reader:
                found += [(reader.position(index).offset, list(row.values())) for index, row in enumerate(rows)]
        except BadInput:
            assert any(record.fields == MALFORMED for record in records), f"seed {seed}: {body!r}"
            assert sorted(found) == expected[: len(found)], f"seed {seed}: {body!r}"
        else:
            assert sorted(found) == expected, f"seed {seed}: {body!r}"


@pytest.mark.parametrize(
    "seeds", [[*range(400), 105_683, 105_816], pytest.param(range(400, 20_000), marks=pytest.mark.extended)]
)
def test_splitters_agree_with_the_standard_library(seeds: Iterable[int], monkeypatch) -> None:
    for seed in seeds:
        # Empty fields become null in one of two ways.
        monkeypatch.setattr("jobrunner.data.formats.csv.arrow_rows._SHORT_COLUMN_BYTES", seed % 2 * 1_000)
        check_splitters(seed)


def test_reader_agrees_with_the_standard_library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(400):
        check_reader(seed, tmp_path / "a.csv", monkeypatch)


def test_row_after_a_malformed_one_may_not_open_a_quote_in_a_later_block(tmp_path: Path, monkeypatch) -> None:
    """The last line may be the end of the field that the malformed row has opened."""
    monkeypatch.setattr(csv_reader, "LIST_BYTES", 1)
    (tmp_path / "a.csv").write_text('a,b\n1,"a 5" disk\n2,x\nand more",3\n')
    job = jr.Job(map=lambda row: [(row["a"], 1)], input_format="csv")
    with pytest.raises(jr.JobrunnerError, match=r"line 4 .*unbalanced quotes"):
        job.run(input=tmp_path / "a.csv", output=tmp_path / "out", inline=True, settings={"input.bad_records": "skip"})
