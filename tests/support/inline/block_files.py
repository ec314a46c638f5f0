"""Direct reads of block files."""

from pathlib import Path

from jobrunner.engine.shuffle.files.blocks import BlockIndex, BlockReader


def read_index(path: Path) -> BlockIndex:
    """Read the whole index of a block file. Raises CorruptData (naming the file) or FileNotFoundError."""
    with BlockReader(path) as file:
        return file.index()


def read_partition_bytes(path: Path, partition: int) -> bytes:
    """Read and verify one block. Raises CorruptData, FileNotFoundError."""
    with BlockReader(path) as file:
        return file.block(file.index(range(partition, partition + 1)), 0)
