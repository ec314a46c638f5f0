"""Deriving the hosts of each split from mounts and block locations."""

import socket
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobrunner.data.storage import locations, mounts
from jobrunner.engine.planner.locations import hosts_of_split
from jobrunner.protocol.locations import decode_locations, encode_locations
from jobrunner.support.spec.plan_values import DataHost, Extent, InputFile
from tests.support.inline.splits import sized_splits

MOUNTS = r"""/dev/sda1 / ext4 rw 0 0
systemd-1 /data autofs rw 0 0
files.example.org:/export /data nfs4 rw,clientaddr=10.0.0.9,addr=10.0.0.1 0 0
//win/share /my\040share cifs rw 0 0
10.0.0.2@tcp:/fs /data/lustre lustre rw 0 0
"""
BLOCKS = st.lists(st.lists(st.sampled_from([DataHost(name) for name in "abcde"]), unique=True), max_size=5)


@given(st.lists(BLOCKS, max_size=3), st.integers(1, 30))
def test_split_gets_hosts_with_most_of_its_bytes(files: list[list[list[DataHost]]], split_bytes: int) -> None:
    """Split and block boundaries differ, so the oracle counts individual bytes."""
    extents = {
        file: [Extent(7 * number, 7 * number + 7, tuple(hosts)) for number, hosts in enumerate(blocks)]
        for file, blocks in enumerate(files)
    }
    splits = sized_splits([7 * len(blocks) for blocks in files], split_bytes=split_bytes, files_max=9)
    blob = encode_locations(hosts_of_split(ranges, extents) for ranges in splits)
    for partition, ranges in enumerate(splits):
        held = Counter(h for p in ranges for at in range(p.start, p.start + p.length) for h in files[p.file][at // 7])
        wanted = [host for host, size in held.most_common(3) if 2 * size > max(held.values())]
        assert (decode_locations(blob).of(partition) if blob else []) == wanted


@pytest.mark.parametrize(
    ("url", "host"),
    [
        ("/database/a", DataHost(socket.gethostname(), is_private=True)),
        ("/data/a", DataHost("files.example.org", "10.0.0.1")),
        ("/my share/a", DataHost("win")),
        ("/data/lustre/a", None),
        ("s3://bucket/a", None),
        ("webhdfs://127.0.0.1:1/a", None),
    ],
)
def test_file_is_located_on_host_behind_its_mount(
    url: str, host: DataHost | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A store that reports no host, or does not respond, is not an error."""
    monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "mounts")
    mounts.MOUNTS.write_text(MOUNTS)
    assert locations.locate_files([InputFile(url, 5, 0)]) == ({0: [Extent(0, 5, (host,))]} if host else {})
