"""The size of a sample of CSV files, and the search of such a sample for line breaks in quotes."""

from collections.abc import Sequence

from jobrunner.data.formats.lazy_imports import np
from jobrunner.data.storage.filesystem import map_urls, open_input, read_exactly
from jobrunner.support.spec.plan_values import InputFile

SAMPLE_BLOCK_BYTES = 1 << 18  # The size of a read when rows are sampled.

# Decompressed bytes, divided equally among the sampled files (at least one block each).
SAMPLE_BYTES = 16 << 20

SAMPLED_FILES = 32  # The first file that contains each column is sampled too.

# The number of ranges sampled from a file that is larger than its part of SAMPLE_BYTES.
WINDOWS = 8


def has_odd_quotes(lines: bytes, quote: str) -> bool:
    if not quote or quote.encode() not in lines:
        return False

    codes = np.frombuffer(lines, np.uint8)
    quotes = np.flatnonzero(codes == ord(quote))
    quotes_before_line_ends = np.searchsorted(quotes, np.flatnonzero(codes == ord("\n")))
    return bool((quotes_before_line_ends % 2).any())


def sample_quotes_newlines(files: Sequence[InputFile], quote: str) -> bool:
    """Return whether a line has an unpaired quote, in windows like those from which types are inferred."""
    sampled = files[:: -(-len(files) // SAMPLED_FILES)]
    budget_bytes = SAMPLE_BYTES // len(sampled)
    window_bytes = max(SAMPLE_BLOCK_BYTES, budget_bytes // WINDOWS)
    count = max(2, budget_bytes // window_bytes)

    def has_odd_line(window: tuple[InputFile, int]) -> bool:
        file, start = window
        with open_input(file) as stream:
            stream.seek(start)
            data = read_exactly(stream, window_bytes)
        return has_odd_quotes(data.partition(b"\n")[2] if start else data, quote)

    windows = {
        (file, max(0, file.bytes - window_bytes) * step // (count - 1)) for file in sampled for step in range(count)
    }
    return any(map_urls(has_odd_line, list(windows), urls=[file.url for file in sampled]))
