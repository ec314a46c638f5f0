"""Small encodings that every layer shares.

arrow           Arrow columns and aggregates, without pyarrow's slow imports
big_integers    integers of any size in msgpack
checksum        CRC-32
terminal        escapes for control characters
"""
