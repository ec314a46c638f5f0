"""Row copies: the batches from which a part was written, for a format that cannot give them back exactly.

A task keeps one while the output's schema may still widen, so that the part can be converted without calling the
task's functions again. The file is a series of IPC streams, each after its length and its checksum.
"""

import struct
from collections.abc import Iterator
from typing import BinaryIO

import pyarrow as pa

from jobrunner.data.formats.values.spool import decode_table, encode_table
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import CorruptData

_HEADER = struct.Struct("<QI")


def copy_of(batch: pa.RecordBatch) -> bytes:
    data = memoryview(encode_table(batch, "lz4"))
    return _HEADER.pack(len(data), crc32(data)) + data


def copied_batches(file: BinaryIO) -> Iterator[pa.RecordBatch]:
    """Yield the batches of a row copy. Raises CorruptData. The caller checks that no rows are missing at the end."""
    end = file.seek(0, 2)
    file.seek(0)
    while len(header := file.read(_HEADER.size)) == _HEADER.size:
        length, checksum = _HEADER.unpack(header)
        data = file.read(min(length, end))
        if crc32(data) != checksum:
            raise CorruptData("the copy of a part's rows is damaged")
        yield from decode_table(data).to_batches()
