"""Raw LZ4 blocks, without pyarrow: masters never import it, and its codec does not report the decompressed size."""


def compress_lz4(data: bytes) -> bytes:
    import cramjam  # Lazy: few processes need it.

    return bytes(cramjam.lz4.compress_block(data, store_size=False))


def decompress_lz4(data: bytes, size_max: int) -> bytes:
    """Decompress a block of at most `size_max` bytes. Raises ValueError."""
    import cramjam

    buffer = bytearray(size_max)
    try:
        size = cramjam.lz4.decompress_block_into(data, buffer, output_len=size_max)
    except cramjam.DecompressionError as error:
        raise ValueError(str(error)) from error
    return bytes(memoryview(buffer)[:size])
