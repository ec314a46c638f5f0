"""Raw LZ4 blocks, compared with those of Arrow."""

import pyarrow as pa
import pytest

from jobrunner.support.encoding.lz4_blocks import compress_lz4, decompress_lz4


@pytest.mark.parametrize("size", [0, 1, 90_384, 1 << 20])
def test_lz4_block_that_starts_like_a_size(size):
    """The library also reads blocks that are preceded by their size."""
    block = pa.compress(b"a" * size, "lz4_raw", asbytes=True)
    assert decompress_lz4(block, 1 << 20) == b"a" * size
    assert decompress_lz4(compress_lz4(b"a" * size), 1 << 20) == b"a" * size
