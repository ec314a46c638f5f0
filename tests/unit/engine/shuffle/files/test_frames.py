"""Frames with zstd, whose fixed-width sections are transposed."""

import numpy as np
import pyarrow as pa
import pytest

from jobrunner.engine.shuffle.files.frames import ColumnEncoder, decode_columns, encode_frame, frames_in


def encoded(columns: list[pa.Array], compression: str) -> bytes:
    rows = len(columns[0])
    encoder = ColumnEncoder(columns, [0, rows])
    pieces = encoder.pieces(0)
    return b"".join(encode_frame(pieces, layout=0, rows=rows, has_nulls=encoder.has_nulls, compression=compression))


@pytest.mark.parametrize("rows", [1, 63, 64, 5_000])
def test_every_width_comes_back(rows: int) -> None:
    numbers = pa.array([None if row % 7 == 3 else row % 100 for row in range(rows + 1)]).slice(1)
    types = [pa.int8(), pa.int16(), pa.float32(), pa.int64(), pa.decimal128(25, 2), pa.decimal256(50, 2), pa.string()]
    columns = [numbers.cast(data_type) for data_type in types] + [pa.array([f"{row:08}" for row in range(rows)])]
    frames = list(frames_in(memoryview(encoded(columns, "zstd")), "test"))
    assert decode_columns(frames, [column.type for column in columns]) == columns


def test_numbers_take_little_more_than_their_information() -> None:
    numbers = pa.array(np.random.default_rng(0).integers(1 << 16, size=10_000))
    assert len(encoded([numbers], "zstd")) < 2.05 * len(numbers)
