"""Small encodings that every layer shares.

arrow           Arrow columns and aggregates, without pyarrow's slow imports
big_integers    integers of any size in msgpack
checksum        CRC-32
integers        division that rounds up, and little-endian arrays
terminal        escapes for control characters
"""
