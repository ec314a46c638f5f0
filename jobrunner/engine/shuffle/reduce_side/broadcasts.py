"""Fetching a broadcast once for all tasks of a worker.

    scratch/<job>/broadcasts/<stage>/<digest>     the index of the runs, and their frames
                                    /lock         held by the slot that fetches

The first slot fetches, while the others wait for the lock. The kernel releases it if that slot dies. A slot that has to
wait for lost output releases it too, so each of the others finds the output missing, and lends itself to the rerun.

An attempt reads the file through its own hard link, so the shared name can be deleted at any time.
"""

import contextlib
import fcntl
import os
import time
from collections.abc import Callable, Iterator, Sequence, Set
from pathlib import Path

import msgspec

from jobrunner.engine.shuffle.files.frames import HEADER
from jobrunner.engine.shuffle.files.runs import BytesRun, FileRun, StoredRun
from jobrunner.engine.shuffle.reduce_side.fetch import (
    FetchedRuns,
    PartitionFetch,
    fetch_available,
    fetch_runs,
    input_digest_of,
    ordered_runs,
    wait_for_outputs,
)
from jobrunner.engine.shuffle.timing import phase
from jobrunner.support.backoff import Backoff
from jobrunner.support.system.files import make_directories, open_with_named_errors

_LOCK = "lock"
_LENGTH_BYTES = 4
_LOCK_POLLS = Backoff(first_s=0.002, max_s=0.1)

_Index = list[tuple[int, bytes]]  # The length and the schemas of each run.


def fetch_broadcast(fetch: PartitionFetch, numbers: range | None, *, needed: Callable[[], Set[str]]) -> FetchedRuns:
    """Like `fetch_runs`, but share the result. `needed` returns the stages whose broadcasts must stay."""
    outputs = fetch.outputs
    numbers = numbers or range(len(outputs.owner))
    owners = {outputs.owners[outputs.owner[number]] for number in numbers if outputs.bytes[number]}
    if all(owner.directory == fetch.own_directory for owner in owners):
        return fetch_runs(fetch, numbers)

    digest = input_digest_of(outputs, numbers)
    root = fetch.scratch.with_name("broadcasts")
    path = root / fetch.stage / f"{digest:x}"
    link = fetch.scratch / f"broadcast-{fetch.stage}"
    make_directories(path.parent, levels=3)  # <job>/broadcasts/<stage>
    make_directories(link.parent, levels=2)
    # Writing to a link that an earlier attempt has left would change the file that others read.
    link.unlink(missing_ok=True)

    missing = list(numbers)
    while True:
        with _locked(path.with_name(_LOCK), fetch):
            if _try_link(path, link):
                break
            missing = fetch_available(fetch, missing)
            if not missing:
                _delete_unused(root, needed())
                _store(ordered_runs(fetch.runs), link)
                # Without hard links, each attempt fetches for itself.
                with contextlib.suppress(OSError):
                    os.link(link, path)
                break
        wait_for_outputs(fetch, missing, expected=outputs, numbers=numbers)

    runs = list(_stored_runs(link))
    return FetchedRuns(list[StoredRun](runs), digest, sum(run.length for run in runs))


@contextlib.contextmanager
def _locked(path: Path, fetch: PartitionFetch) -> Iterator[None]:
    with open(path, "ab") as file:
        with phase("network"):
            polls = 0
            while not _try_lock(file.fileno()):
                pause_s = _LOCK_POLLS.pause_s(polls)
                time.sleep(pause_s)
                polls += 1
                # The slot that fetches has its own progress timeout.
                fetch.progress()
                fetch.note_transfer(pause_s)
        yield


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _try_link(path: Path, link: Path) -> bool:
    try:
        os.link(path, link)
    except OSError:
        return False
    return True


def _delete_unused(root: Path, needed: Set[str]) -> None:
    """Delete the broadcasts of all other stages, unless a running attempt has linked them."""
    for stage in set(os.listdir(root)) - needed:
        for name in set(os.listdir(root / stage)) - {_LOCK}:
            path = root / stage / name
            # Another slot may be deleting it too.
            with contextlib.suppress(FileNotFoundError):
                if path.stat().st_nlink == 1:
                    path.unlink()


def _store(runs: Sequence[BytesRun | FileRun], path: Path) -> None:
    index = msgspec.msgpack.encode([(run.length, run.schemas) for run in runs])
    with open_with_named_errors(path) as file:
        file.write(len(index).to_bytes(_LENGTH_BYTES) + index)
        for run in runs:
            for frame in run.frames():
                file.write(HEADER.pack(*frame.header))
                file.write(frame.stored)


def _stored_runs(path: Path) -> Iterator[FileRun]:
    with open(path, "rb") as file:
        index = file.read(int.from_bytes(file.read(_LENGTH_BYTES)))
        offset = file.tell()
    for length, schemas in msgspec.msgpack.decode(index, type=_Index):
        yield FileRun(path, offset, length, schemas=schemas)
        offset += length
