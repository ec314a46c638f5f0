"""Block files: corruption is always detected."""

import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from jobrunner.errors import CorruptData, StorageFailed
from jobrunner.ids import AttemptId, JobId, StageName, Token
from jobrunner.protocol.values import Weights, heaviest_partitions
from jobrunner.protocol.worker import BlockOffer
from jobrunner.shuffle.files.blocks import PartitionFile, block_path, check_partition, read_index, read_partition_bytes
from jobrunner.shuffle.files.blocks import scan_blocks as scan
from jobrunner.spec.notes import AttemptNotes

ATTEMPT = AttemptId(JobId("j-x"), StageName("map"), 3, 1)
TOKEN = Token(99)


def make(root: Path, attempt: AttemptId = ATTEMPT, token: Token = TOKEN) -> Path:
    path = block_path(root, attempt, token)
    path.parent.mkdir(parents=True, exist_ok=True)
    with PartitionFile(path.with_suffix(".tmp")) as file:
        for data in (b"first", b"", b"third" * 1000):
            file.begin()
            file.write(data)
            file.end(len(data))
        file.publish(path, attempt=attempt, token=token, digest=7, tally=lambda: ({"m": 3}, AttemptNotes()))
    return path


def test_partitions_round_trip(tmp_path: Path) -> None:
    path = make(tmp_path)
    assert path == tmp_path / "j-x" / "map" / "3-1-99.jrb"
    assert [read_partition_bytes(path, r) for r in range(3)] == [b"first", b"", b"third" * 1000]
    index = read_index(path)
    assert (index.attempt, index.token, index.digest, index.rows) == (ATTEMPT, TOKEN, 7, [5, 0, 5000])


def test_every_corrupt_byte_is_detected(tmp_path: Path) -> None:
    """The file is not synced, so any part of it may be zeros after a power failure."""
    path = make(tmp_path)
    whole = path.read_bytes()
    for at in [*range(8, 40), *range(len(whole) - 120, len(whole))]:
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        with pytest.raises(CorruptData, match=r"3-1-99\.jrb"):
            [read_partition_bytes(path, partition) for partition in range(3)]
    path.write_bytes(whole[:20] + b"\0" + whole[21:])
    with pytest.raises(CorruptData):
        check_partition(path, read_index(path), 2)


def test_truncated_file_is_detected(tmp_path: Path) -> None:
    path = make(tmp_path)
    whole = path.read_bytes()
    for size in (0, 5, 40, len(whole) - 1):
        path.write_bytes(whole[:size])
        with pytest.raises(CorruptData):
            read_index(path)


def _weights(path: Path) -> Weights:
    index = read_index(path)
    return Weights(heaviest_partitions(index.lengths, index.rows))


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
            weights=_weights(other),
        ),
        BlockOffer(ATTEMPT, TOKEN, 7, 5005, good.stat().st_size, {"m": 3}, weights=_weights(good)),
    ]
    assert sorted(path for path in tmp_path.rglob("*") if path.is_file()) == sorted([good, other])
    assert scan(tmp_path / "nowhere") == []


def test_unfinished_file_is_deleted(tmp_path: Path) -> None:
    """Otherwise failed attempts would fill the disk."""
    with (
        patch("jobrunner.shuffle.files.blocks.failpoint", side_effect=StorageFailed("full")),
        pytest.raises(StorageFailed),
    ):
        make(tmp_path)
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


def test_agent_and_client_do_not_import_pyarrow() -> None:
    """Importing it costs a quarter of a second and 58 MiB per process."""
    program = (
        "import sys, jobrunner.shuffle.map_side.block_server, jobrunner.shuffle.files.blocks, "
        "jobrunner.functions.reducers, jobrunner.storage.listing; "
        "assert not {'pyarrow', 'numpy', 'fsspec', 'pydantic'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
