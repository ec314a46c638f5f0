"""The checksum of blocks and outputs."""

import zlib

from jobrunner.support.encoding.checksum import crc32


def test_crc32_matches_zlib() -> None:
    """Workers with and without ISA-L must agree, or blocks would appear corrupt and manifests would not verify."""
    for data in (b"", b"a", bytes(range(256)) * 1000, bytearray(b"xyz"), memoryview(b"0123456789")[3:8]):
        assert crc32(data) == zlib.crc32(data)
        assert crc32(data, 77) == zlib.crc32(data, 77)
