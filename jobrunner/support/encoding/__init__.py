"""Small encodings that every layer shares.

big_integers    integers of any size in msgpack
checksum        CRC-32
defaults        the fields of a struct that differ from their defaults
integers        division that rounds up, and little-endian arrays
missing_values  pandas' and NumPy's NA and NaT
terminal        escapes for control characters
"""
