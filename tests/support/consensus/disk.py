"""A consensus store on a disk that can lose unsynced writes."""

import os
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.core.messages import Entry, EntryKind, Member
from jobrunner.consensus.core.ready import HardState, SaveRequest
from jobrunner.consensus.storage.store import LogStore, init_store
from jobrunner.support.ids import MemberId
from jobrunner.support.system.files import FileSystem, RealFileSystem
from tests.support.consensus.faulty_files import FaultyDisk, FaultyFiles

SETTINGS = ConsensusSettings(segment_bytes_max=1 << 20)
SMALL = replace(SETTINGS, segment_bytes_max=200)
MEMBER = MemberId("a" * 32)
MEMBERS = (Member(MEMBER, 1, "h1:1"), Member(MemberId("b" * 32), 2, "h2:1"))


def data(index: int, term: int = 1, text: bytes = b"") -> Entry:
    return Entry(index, term, EntryKind.DATA, text or b"entry %d" % index)


def save(*entries: Entry, term: int = 1, vote: MemberId | None = None, commit: int = 1) -> SaveRequest:
    return SaveRequest(HardState(max([term, *(entry.term for entry in entries)]), vote, commit), entries)


def contents(store: LogStore) -> list[Entry]:
    log = store.log
    return log.slice(1, log.last_index, 1 << 30)


class Disk:
    """A store directory on either the real or the simulated file system."""

    def __init__(self, directory: str, files: FileSystem) -> None:
        self.directory, self.files = directory, files

    def init(self) -> None:
        init_store(self.directory, cluster_id="c", member=MEMBER, master_id=1, members=MEMBERS, files=self.files)

    def open(self, settings: ConsensusSettings = SETTINGS) -> LogStore:
        return LogStore.open(self.directory, settings, self.files)

    def path(self, number: int) -> str:
        return os.path.join(self.directory, f"{number:08d}.log")

    def bytes_of(self, path: str) -> bytes:
        file = self.files.open(path)
        content = file.read(0, file.size())
        file.close()
        return content

    def put(self, path: str, content: bytes) -> None:
        file = self.files.create(path)
        file.append(content)
        file.sync()
        file.close()

    def write(self, *saves: SaveRequest, settings: ConsensusSettings = SETTINGS) -> None:
        store = self.open(settings)
        for one in saves:
            store.write(one)
            store.sync()
        store.close()

    def reopen(self, settings: ConsensusSettings = SETTINGS) -> tuple[list[Entry], HardState]:
        store = self.open(settings)
        try:
            return contents(store), store.state
        finally:
            store.close()


@pytest.fixture(params=["real", "simulated"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Disk:
    files: FileSystem = RealFileSystem() if request.param == "real" else FaultyFiles(FaultyDisk(Random(1)))
    made = Disk(str(tmp_path / "master-1"), files)
    made.init()
    return made


def crash_disk(seed: int, **fields: bool) -> tuple[FaultyDisk, Disk]:
    simulated = FaultyDisk(Random(seed), **fields)
    return simulated, Disk("/d", FaultyFiles(simulated))
