"""CRC-32 for block files and attempt output files.

Every byte of a job is checksummed several times. ISA-L computes the same checksum as zlib, but much faster.
"""

try:
    from isal.isal_zlib import crc32 as crc32
except ImportError:
    # No wheel is available for this platform.
    from zlib import crc32 as crc32
