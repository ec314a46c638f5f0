"""Shared crash test fixtures: input data, a cluster with frequent heartbeats, and output verification.

Every test ends with `check_output`: the counts match an independent count, each partition was committed once (audited
from the masters' logs), and nothing is left next to the output directory.
"""

import collections
import json
import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from jobrunner.commit.reader import verify_output
from jobrunner.consensus.core.messages import Entry, EntryKind
from jobrunner.consensus.storage.segment import decode_header, read_frames
from jobrunner.master.apply.state_machine import apply_entry
from jobrunner.master.state.commands import decode_entry
from jobrunner.master.state.model import MasterState
from jobrunner.protocol.client import JobState
from jobrunner.protocol.status import JobStatus
from jobrunner.support.errors import CorruptData
from jobrunner.support.ids import JobId
from jobrunner.testing.local import LocalCluster

LONG_LEASES = {"session.ttl_ms": 120_000}  # No stall of a busy machine expires a worker.
SHORT_LEASES = {"session.ttl_ms": 2000}  # For a test that waits for a lease to expire.
# Each file gets its own map, and speculation is off because a busy machine would trigger it at random.
SETTINGS = LONG_LEASES | {
    "session.heartbeat_ms": 200,
    "input.split_files_max": 1,
    "attempt.speculation_percent": 0,
    "cluster.start_timeout_ms": 120_000,
}


@dataclass(frozen=True)
class Text:
    """Input files and their expected word counts."""

    directory: Path
    counts: dict[str, int]


def make_text(directory: Path, *, files: int = 8, lines: int = 400, slow: int = 3) -> Text:
    """Write `files` files of `lines` lines, of which `slow` start with a word "slowN" (see crash_jobs.py)."""
    directory.mkdir(parents=True)
    counts: collections.Counter[str] = collections.Counter()
    for number in range(files):
        rows = [f"alpha w{(number * 7 + n) % 97} n{n % 13} beta" for n in range(lines)]
        for place in range(slow):
            rows[place * lines // max(1, slow)] = f"slow{place} word{number}"
        for row in rows:
            counts.update(row.split())
        (directory / f"{number:03}.txt").write_text("\n".join(rows) + "\n")
    return Text(directory, dict(counts))


@contextmanager
def cluster_for(tmp_path: Path, settings: Mapping[str, object] = SETTINGS, **options: object) -> Iterator[LocalCluster]:
    """Run a LocalCluster in tmp_path, printing its logs if the test fails."""
    cluster = LocalCluster(settings=settings, directory=tmp_path / "cluster", **options)  # type: ignore[arg-type]
    with cluster:
        try:
            yield cluster
        except BaseException:
            print(cluster.logs())
            raise


@contextmanager
def small_disk(disk: Path, *, megabytes: int) -> Iterator[None]:
    """Provide a small file system at the directory `disk`."""
    disk.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", f"size={megabytes * 1_000_000},mode=700", "tmpfs", str(disk)]
    if os.geteuid() or subprocess.run(command, check=False, capture_output=True).returncode:
        pytest.skip("not permitted to mount a small file system")
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", str(disk)], check=True)


def entries(directory: Path, pattern: str) -> list[Path]:
    """Glob while directories are being created and deleted. A plain glob raises if one disappears."""
    try:
        return list(directory.glob(pattern))
    except FileNotFoundError:
        return []


def read_counts(output: Path) -> dict[str, int]:
    counts: dict[str, int] = {}
    for part in sorted(output.glob("part-*")):
        for line in part.read_text().splitlines():
            word, number = line.split("\t")
            assert word not in counts, f"duplicate key in the output: {word}"
            counts[word] = int(number)
    return counts


def check_output(cluster: LocalCluster, status: JobStatus, text: Text) -> None:
    """Assert that the output is correct, complete and committed once, with no leftovers."""
    assert status.state == JobState.COMMITTED, status
    output = Path(status.output)
    assert read_counts(output) == text.counts
    report = verify_output(str(output))
    assert report.ok, report.problems
    check_no_temporary_files(output)
    audit_seals(cluster, status.id)


def check_no_temporary_files(output: Path) -> None:
    """Assert that no temporary files are left next to the output, which may itself be absent."""
    left = [entry.name for entry in output.parent.iterdir() if ".jr-" in entry.name]
    assert not left, f"left behind: {left}"


def audit_seals(cluster: LocalCluster, job: JobId) -> None:
    """Replay every master's log, asserting that each winner is chosen once, never changes, and was published."""
    output = Path(cluster.client.job(job).status().output)
    manifest = json.loads((output / "_SUCCESS").read_bytes())
    published = {part["partition"]: (part["attempt"], part["token"]) for part in manifest["parts"]}
    most = 0
    for master in cluster.masters:
        winners: dict[tuple[str, int], tuple[int, int]] = {}
        state = MasterState()
        for entry in committed_entries(cluster.directory / f"master-{master.id}"):
            if entry.kind != EntryKind.DATA:
                continue
            apply_entry(state, decode_entry(entry.data))
            for (owner, stage), claims in state.locks.winners.items():
                for partition, claim in claims.items() if owner == job else ():
                    decided = winners.setdefault((stage, partition), (claim.attempt, claim.token))
                    assert decided == (claim.attempt, claim.token), f"{stage}/{partition}: the winner changed"
        for (_, partition), decided in winners.items():
            assert published[partition] == decided, f"partition {partition}: the published attempt is not the winner"
        most = max(most, len(winners))
    assert most == len(published), f"{most} partitions were decided, {len(published)} published"


def committed_entries(directory: Path) -> list[Entry]:
    """Read a master's committed entries from its segment files. The master may be running or dead."""
    try:
        return _read_committed(directory)
    except CorruptData, FileNotFoundError:
        # A running master is writing a record or dropped a segment.
        return _read_committed(directory)


def _read_committed(directory: Path) -> list[Entry]:
    entries: dict[int, Entry] = {}
    commit = 0
    paths = sorted(directory.glob("*.log"))
    for path in (path for path in paths if path.stem.isdigit()):
        data = path.read_bytes()
        header = decode_header(data, str(path))
        for frame in read_frames(data, header, path=str(path), is_last=path == paths[-1]):
            for entry in frame.save.entries:
                entries[entry.index] = entry
            commit = frame.save.state.commit
    return [entries[index] for index in sorted(entries) if index <= commit]
