"""Small encodings that every layer shares.

big_integers    integers of any size in msgpack
checksum        CRC-32
integers        division that rounds up, and little-endian arrays
terminal        escapes for control characters
"""
