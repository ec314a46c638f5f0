"""Small encodings that every layer shares.

big_integers    integers of any size in msgpack
checksum        CRC-32
integers        division that rounds up, and little-endian arrays
missing_values  pandas' and NumPy's NA and NaT
terminal        escapes for control characters
"""
