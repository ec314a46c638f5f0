"""Bad records are dropped from a block in one pass, and the others keep their positions."""

import random

import pytest

import jobrunner as jr
from jobrunner.data.formats.readers import open_range
from jobrunner.data.storage.filesystem import stat_input

CSV = jr.Csv(types={"n": "int64", "day": "date32"})
BAD_ROWS = [
    b"x,2025-01-01,a",
    b"1.5,2025-01-01,a",
    b"1,2025-02-30,a",
    b"1,2025-01-01",
    b"1,2,3,4",
    b"1,,\xff",
    b"x,y,z",
]
BAD_OBJECTS = [b'{"n": ', b"oops", b'{"n": 1,}', b'{"n": "1"}', b'{"n": 1.5}', b'{"n": 1, "s": "\xff"}']
CASES = {
    "csv": (CSV, b"n,day,note\n", b"%d,2025-01-01,a", [*BAD_ROWS, b'1,,"a"b']),
    "quoted": (CSV, b"Title\r\nn,day,note\r\n", b'%d,2025-01-01,"a\nb"', [*BAD_ROWS, b'"a\nb",1']),
    "spaced": (CSV, b"n, day, note\n", b"%d, 2025-01-01, a", BAD_ROWS),
    "schema": (
        jr.JsonLines(schema={"n": "int64", "s": "string"}),
        b"",
        b'{"n": %d}',
        [*BAD_OBJECTS, b"[1]", b'{"m": 1}'],
    ),
    "types": (jr.JsonLines(types={"n": "int64"}), b"", b'{"n": %d}', BAD_OBJECTS),
}


@pytest.mark.parametrize("batches", [True, False])
@pytest.mark.parametrize("case", CASES)
def test_records_and_positions_are_right(tmp_path, case, batches):
    format, data, good_line, bad_lines = CASES[case]
    rng = random.Random(case)
    good = []
    bad = []
    for number in range(3_000):
        if rng.random() < 0.03:
            bad.append((len(data), rng.choice(bad_lines)))
            data += bad[-1][1]
        else:
            good.append((len(data), number))
            data += good_line % number
        data += rng.choices([b"\n", b"\r\n", b"\n\n"], [90, 5, 5])[0]
    (tmp_path / "in").write_bytes(data)

    skipped = []
    context = jr.ReadContext(batches=batches, skip_record=lambda at, text, reason: skipped.append((at.offset, text)))
    reader = open_range(format, jr.ByteRange(stat_input(str(tmp_path / "in")), 0, len(data), context))
    chunks = (batch.to_pylist() for batch in reader.batches()) if batches else reader
    records = [(reader.position(index).offset, row["n"]) for rows in chunks for index, row in enumerate(rows)]

    assert records == good
    assert skipped == [(offset, line.decode(errors="backslashreplace")) for offset, line in bad]


def test_block_of_spaces_may_follow_a_bad_object(tmp_path, monkeypatch):
    monkeypatch.setattr("jobrunner.data.formats.textual.jsonl.LIST_BYTES", 1)
    (tmp_path / "in").write_bytes(b'{"n": 1,}\n  \n{"n": 2}\n')
    file = stat_input(str(tmp_path / "in"))
    context = jr.ReadContext(skip_record=lambda *_: None)
    assert [row for rows in open_range(jr.JsonLines(), jr.ByteRange(file, 0, file.bytes, context)) for row in rows] == [
        {"n": 2}
    ]
