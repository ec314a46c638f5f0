"""Block files: corruption is always detected."""

import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from jobrunner.engine.shuffle.files.blocks import BlockReader, PartitionFile, block_path, locate_blocks
from jobrunner.engine.shuffle.files.blocks import scan_blocks as scan
from jobrunner.protocol.values import PartitionWeight, Weights
from jobrunner.protocol.worker import BlockOffer
from jobrunner.support.errors import CorruptData, StorageFailed
from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.support.spec.notes import AttemptNotes
from tests.support.inline.block_files import read_index, read_partition_bytes

ATTEMPT = AttemptId(JobId("j-x"), StageName("map"), 3, 1)
TOKEN = Token(99)
WEIGHTS = Weights((PartitionWeight(2, 5000, 5000),))


def make(root: Path, attempt: AttemptId = ATTEMPT, token: Token = TOKEN) -> Path:
    path = block_path(root, attempt, token)
    path.parent.mkdir(parents=True, exist_ok=True)
    with PartitionFile(path.with_suffix(".tmp")) as file:
        for data in (b"first", b"", b"third" * 1000):
            file.write(data)
            file.end(len(data))
        file.publish(
            path,
            attempt=attempt,
            token=token,
            digest=7,
            weights=WEIGHTS,
            schemas=b"schemas",
            tally=lambda: ({"m": 3}, AttemptNotes()),
        )
    return path


def test_partitions_round_trip(tmp_path: Path) -> None:
    path = make(tmp_path)
    assert path == tmp_path / "j-x" / "map" / "3-1-99.jrb"
    assert [read_partition_bytes(path, r) for r in range(3)] == [b"first", b"", b"third" * 1000]
    index = read_index(path)
    assert (index.digest, index.schemas, index.lengths) == (7, b"schemas", [5, 0, 5000])


def read_all(path: Path) -> None:
    with BlockReader(path) as file:
        file.description()
        for partition in range(3):
            file.check(file.index(range(partition, partition + 1)), 0)


def test_every_corrupt_byte_is_detected(tmp_path: Path) -> None:
    path = make(tmp_path)
    whole = path.read_bytes()
    for at in [*range(8, 40), *range(5000, len(whole))]:
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        with pytest.raises(CorruptData, match=r"3-1-99\.jrb"):
            read_all(path)


@pytest.mark.parametrize("partition", range(3))
def test_zeroed_index_is_not_read_as_empty_blocks(tmp_path: Path, partition: int) -> None:
    """The file is not synced, so any part of it may be zeros after a power failure."""
    path = make(tmp_path)
    with open(path, "r+b") as file:
        file.seek(8 + 5005)
        file.write(bytes(3 * 12))
    with pytest.raises(CorruptData):
        read_partition_bytes(path, partition)


def test_finding_blocks_reads_only_their_entries(tmp_path: Path) -> None:
    path = tmp_path / "block.jrb"
    with PartitionFile(path.with_suffix(".tmp")) as file:
        for partition in range(5_000):
            file.write(b"x" * (partition % 3))
            file.end(1)
        file.publish(path, attempt=ATTEMPT, token=TOKEN, digest=7, weights=WEIGHTS)
    whole = path.read_bytes()
    lengths = []

    def read_at(length: int, offset: int) -> bytes:
        lengths.append(length)
        return whole[offset : offset + length]

    index = locate_blocks(read_at, len(whole), range(3_001, 3_004), "name")
    assert (index.offsets, index.lengths) == ([3_008, 3_009, 3_011], [1, 2, 0])
    assert sum(lengths) < 100
    with pytest.raises(CorruptData, match="5000 partitions"):
        locate_blocks(read_at, len(whole), range(4_999, 5_001), "name")


def test_truncated_file_is_detected(tmp_path: Path) -> None:
    path = make(tmp_path)
    whole = path.read_bytes()
    for size in (0, 5, 40, len(whole) - 1):
        path.write_bytes(whole[:size])
        with pytest.raises(CorruptData):
            read_index(path)


def test_scan_offers_complete_files_and_deletes_others(tmp_path: Path) -> None:
    """Otherwise a restarted agent would offer unreadable output."""
    good = make(tmp_path)
    other = make(tmp_path, AttemptId(ATTEMPT.job, StageName("2-map"), 0, 0), Token(5))
    torn = make(tmp_path, AttemptId(ATTEMPT.job, ATTEMPT.stage, 4, 0))
    torn.write_bytes(torn.read_bytes()[:-3])
    misnamed = good.with_name("3-2-99.jrb")
    misnamed.write_bytes(good.read_bytes())
    (good.parent / "9-0-1.tmp").write_bytes(b"half")

    assert scan(tmp_path) == [
        BlockOffer(
            AttemptId(ATTEMPT.job, StageName("2-map"), 0, 0),
            Token(5),
            7,
            5005,
            other.stat().st_size,
            {"m": 3},
            weights=WEIGHTS,
        ),
        BlockOffer(ATTEMPT, TOKEN, 7, 5005, good.stat().st_size, {"m": 3}, weights=WEIGHTS),
    ]
    assert sorted(path for path in tmp_path.rglob("*") if path.is_file()) == sorted([good, other])
    assert scan(tmp_path / "nowhere") == []


def test_unfinished_file_is_deleted(tmp_path: Path) -> None:
    """Otherwise failed attempts would fill the disk."""
    with (
        patch("jobrunner.engine.shuffle.files.blocks.failpoint", side_effect=StorageFailed("full")),
        pytest.raises(StorageFailed),
    ):
        make(tmp_path)
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


@pytest.mark.long
def test_agent_and_client_do_not_import_pyarrow() -> None:
    """Importing it costs a quarter of a second and 58 MiB per process."""
    program = (
        "import sys, jobrunner.engine.shuffle.map_side.block_server, jobrunner.engine.shuffle.files.blocks, "
        "jobrunner.engine.functions.reducers, jobrunner.data.storage.listing; "
        "assert not {'pyarrow', 'numpy', 'fsspec', 'pydantic'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
