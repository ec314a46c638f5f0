"""The division of a part (the rows that one task writes to one directory) into files of a limited size."""

from collections.abc import Callable, Iterable, Iterator

import pyarrow as pa

from jobrunner.data.formats.outputs import BadOutput
from jobrunner.data.formats.values.row_buffer import size_of

# File names have five digits, so further files would be out of order.
_FILES_MAX = 100_000

# Batches are split into pieces of at most 1/4 of the size limit, so that files get nearly full.
_PIECES_MIN = 4

# An upper bound on a row group's metadata size, as a multiple of the serialized schema's size.
_FOOTER_FACTOR = 4


class PartFileSplitter:
    """A splitter of a part's batches into files. A file ends at `bytes_max`, or when its writer needs a new file.

    The encoded size of a batch is unknown until it is written, so its in-memory size serves as the estimate.
    """

    def __init__(self, batches: Iterable[pa.RecordBatch], bytes_max: int | None) -> None:
        self._bytes_max = bytes_max
        self._pieces = (piece for batch in batches for piece in self._pieces_of(batch))
        self._carried_piece: pa.RecordBatch | None = None  # The piece that did not fit into the previous file.

    def suffixes(self) -> Iterator[str]:
        """Yield the name suffix of each file. The caller must exhaust `batches` after each. Raises BadOutput."""
        for number in range(_FILES_MAX):
            yield f"-{number:05d}" if number or self._bytes_max else ""
            if self._carried_piece is None:
                return
        raise BadOutput(f"max_file_bytes: a task would write more than {_FILES_MAX} files; raise the limit")

    def batches(
        self, written_bytes: Callable[[], int], needs_new_file: Callable[[pa.RecordBatch], bool]
    ) -> Iterator[pa.RecordBatch]:
        """Yield the batches of the current file. Each must be written before the next one is requested."""
        written_pieces = 0
        if self._carried_piece is not None:
            yield self._carried_piece
            self._carried_piece = None
            written_pieces += 1
        for piece in self._pieces:
            if written_pieces and needs_new_file(piece):
                self._carried_piece = piece
                return
            if written_pieces and self._bytes_max is not None:
                footer_bytes = (written_pieces + 2) * _FOOTER_FACTOR * piece.schema.serialize().size
                if written_bytes() + size_of(piece) + footer_bytes > self._bytes_max:
                    self._carried_piece = piece
                    return
            yield piece
            written_pieces += 1

    def _pieces_of(self, batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        is_small = self._bytes_max is None or pa.ipc.get_record_batch_size(batch) <= self._bytes_max // _PIECES_MIN
        if is_small or len(batch) == 1:
            yield batch
            return
        middle = len(batch) // 2
        yield from self._pieces_of(batch.slice(0, middle))
        yield from self._pieces_of(batch.slice(middle))
