"""Large blobs on three masters with separate disks and real sockets."""

import asyncio
import contextlib
import errno
import hashlib
import io
import os
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from jobrunner.consensus.core.messages import Member
from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.config import MasterConfig
from jobrunner.master.service.large_blobs import ORPHAN_S, LargeBlobs
from jobrunner.protocol.client import LargeBlob
from jobrunner.protocol.rpc import transfer
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.rpc.dialer import ClusterSession, open_wire
from jobrunner.protocol.rpc.server import RpcServer
from jobrunner.protocol.rpc.transfer import PATH, BlobId, BlobRequest, download, post
from jobrunner.support.errors import ClusterUnavailable, CorruptData, Denied, RequestRefused
from jobrunner.support.ids import Hash, JobId, MemberId, job_id_from_number
from jobrunner.support.settings.structs import ClusterSection, Settings
from tests.support.fakes.rpc import CLUSTER, SETTINGS, TOKEN, Recorder, decode, frames_until_closed, run, until

DATA = os.urandom(1_200_000)
JOB = job_id_from_number(1)
BLOB = BlobId(JOB, Hash(hashlib.sha256(DATA).hexdigest()))
LIMITED = replace(SETTINGS, limits=replace(SETTINGS.limits, job_data_bytes_max=2_000_000))


class Masters:
    """Three stores that see the same state."""

    def __init__(self, home: Path, settings: Settings) -> None:
        self.settings = settings
        self.home, self.http = home, ClusterSession(TOKEN)
        self.state: Any = SimpleNamespace(active={}, jobs={})
        self.voters: list[Member] = []
        self.servers: list[RpcServer] = []
        self.stores: list[LargeBlobs] = []
        self.client: MasterClient

    def store(self, number: int) -> LargeBlobs:
        directory = self.home / f"host-{number}/master-{number}"
        directory.mkdir(parents=True, exist_ok=True)
        config = MasterConfig(CLUSTER, TOKEN, directory, number, MemberId(str(number) * 32), {}, self.settings)
        return LargeBlobs(config, self.http, state=lambda: self.state, voters=lambda: self.voters)

    def copies(self) -> list[Path]:
        return sorted(self.home.glob(f"*/*/blobs/{JOB}/{BLOB.hash}"))

    async def upload(self, data: bytes = DATA) -> None:
        await self.client.upload_blob(BLOB, io.BytesIO(data), len(data))

    async def sweep(self, later_s: float = 0) -> None:
        for store in self.stores:
            await store.sweep(time.monotonic() + later_s)

    def submit(self) -> None:
        record = SimpleNamespace(submit=SimpleNamespace(large_blobs=[LargeBlob(BLOB.hash, len(DATA))]))
        self.state.active[JOB] = self.state.jobs[JOB] = record


@contextlib.asynccontextmanager
async def started(home: Path, settings: Settings = LIMITED) -> AsyncIterator[Masters]:
    masters = Masters(home, settings)
    for number in range(3):
        server = RpcServer(cluster_id=CLUSTER, cluster_token=TOKEN, settings=LIMITED, handler=Recorder())
        masters.servers.append(server)
        masters.stores.append(masters.store(number))
        server.streams[PATH] = masters.stores[-1].serve
        masters.voters.append(Member(MemberId(str(number) * 32), number, await server.start()))
    addresses = [one.address for one in masters.voters]
    impatient = replace(LIMITED, limits=replace(LIMITED.limits, connect_timeout_ms=100))
    masters.client = MasterClient(
        addresses, cluster_id=CLUSTER, cluster_token=TOKEN, role="client", decode=decode, settings=impatient
    )
    await until(lambda: len(masters.client.connected) == 3)
    try:
        yield masters
    finally:
        await masters.client.close()
        await asyncio.gather(*(server.stop() for server in masters.servers), masters.http.close())


def with_masters(test: Callable[[Masters], Awaitable[None]]) -> Callable[[Path], None]:
    def run_test(tmp_path: Path) -> None:
        async def main() -> None:
            async with started(tmp_path) as masters:
                await test(masters)

        run(main)

    return run_test


@with_masters
async def test_upload_needs_majority_and_third_master_catches_up(masters: Masters) -> None:
    await masters.servers[2].stop()
    await masters.upload()
    assert [path.read_bytes() for path in masters.copies()] == [DATA] * 2
    await masters.servers[0].stop()
    with pytest.raises(ClusterUnavailable):
        await masters.upload()
    masters.submit()
    await masters.sweep(2 * ORPHAN_S)
    await until(lambda: len(masters.copies()) == 3)
    del masters.state.active[JOB]
    await until(lambda: not masters.stores[2]._copies)
    await masters.sweep()
    assert not list(masters.home.glob("*/*/blobs/*"))


@with_masters
async def test_backlog_lasts_until_copied_and_ignores_later_jobs(masters: Masters) -> None:
    await masters.servers[2].stop()
    await masters.upload()
    settled, new = masters.store(2), masters.stores[2]
    assert settled.has_backlog(is_log_current=False)
    assert not settled.has_backlog(is_log_current=True)
    masters.submit()
    assert settled.blobs_to_copy() == {BLOB} and not settled.has_backlog(is_log_current=True)
    assert new.has_backlog(is_log_current=True)
    await new.sweep(time.monotonic())
    await until(lambda: not new.has_backlog(is_log_current=True))
    assert len(masters.copies()) == 3


@with_masters
async def test_blob_is_awaited_unless_every_other_voter_lacks_it(masters: Masters) -> None:
    """A job that was restored from a backup has no blobs, and must not keep a new master out for ever."""
    masters.submit()
    store = masters.stores[0]
    await masters.servers[2].stop()
    await store.sweep(time.monotonic())
    await until(lambda: not store._copies)
    assert store.has_backlog(is_log_current=True)
    # The unreachable voter is the one to be replaced.
    masters.voters[2] = replace(masters.voters[2], master_id=0)
    await store.sweep(time.monotonic() + 100)
    await until(lambda: not store.has_backlog(is_log_current=True))


@with_masters
async def test_masters_copy_compressed_chunks(masters: Masters) -> None:
    data = b"a line of text\n" * 100_000
    blob = BlobId(JOB, Hash(hashlib.sha256(data).hexdigest()))
    await masters.client.upload_blob(blob, io.BytesIO(data), len(data))
    await until(lambda: len(list(masters.home.glob(f"*/*/blobs/{JOB}/{blob.hash}"))) == 3)
    wire, _ = await open_wire(masters.http, masters.voters[0].address, PATH)
    wire.send(msgspec.msgpack.encode(BlobRequest("get compressed", blob)))
    _, *chunks = await frames_until_closed(wire)
    assert 0 < sum(map(len, chunks)) < len(data) / 10


@with_masters
async def test_download_skips_damaged_copies(masters: Masters) -> None:
    await masters.upload()
    await until(lambda: len(masters.copies()) == 3)
    addresses, target = [one.address for one in masters.voters], masters.home / "fetched"
    first, second, third = masters.copies()
    first.write_bytes(DATA[:-1])
    second.unlink()
    await download(masters.http, addresses, BLOB, str(target), bytes_max=len(DATA), is_durable=False)
    assert target.read_bytes() == DATA
    target.unlink()
    third.write_bytes(DATA[::-1])
    with pytest.raises(CorruptData):
        await download(masters.http, addresses, BLOB, str(target), bytes_max=len(DATA), is_durable=False)
    assert not list(masters.home.glob("fetched*"))


@with_masters
async def test_orphans_expire_only_while_state_is_current(masters: Masters) -> None:
    await masters.upload()
    await until(lambda: len(masters.copies()) == 3 and not any(store._copies for store in masters.stores))
    partial = masters.copies()[0].with_suffix(".1.tmp")
    partial.touch()
    masters.stores[0] = masters.store(0)  # A restart.
    assert not partial.exists()
    state, masters.state = masters.state, None
    await masters.sweep(2 * ORPHAN_S)
    masters.state = state
    await masters.sweep(2.5 * ORPHAN_S)
    assert len(masters.copies()) == 3
    await masters.sweep(4 * ORPHAN_S)
    assert not masters.copies()


def no_space(fd: int) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


@with_masters
async def test_invalid_uploads_leave_no_file(masters: Masters) -> None:
    address = masters.voters[0].address
    with pytest.raises(RequestRefused, match="job_data_bytes_max"):
        await masters.upload(DATA * 2)
    with pytest.raises(ClusterUnavailable, match="does not match its hash"):
        await post(masters.http, address, BlobRequest("put", BLOB, 5), io.BytesIO(b"other"))
    with pytest.raises(RequestRefused, match="SHA-256"):
        await post(masters.http, address, BlobRequest("put", BlobId(JOB, Hash("member.json")), 5), io.BytesIO(b"other"))
    with pytest.raises(RequestRefused):
        await post(masters.http, address, BlobRequest("put", BlobId(JobId(".."), BLOB.hash), 5), io.BytesIO(b"other"))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transfer, "_SYNC_BYTES", 1)
        patch.setattr(transfer, "sync_data", no_space)
        with pytest.raises(RequestRefused, match="No space left"):
            await masters.upload()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=10 << 20))
        with pytest.raises(RequestRefused, match="has 10 MiB free"):
            await masters.upload()

    stranger = ClusterSession("wrong")
    with pytest.raises(Denied):
        await post(stranger, address, BlobRequest("replicate", BLOB))
    await stranger.close()

    assert not [path for path in masters.home.rglob("*") if path.is_file()]


def test_tiny_blob_needs_no_reserve_of_disk_space(tmp_path, monkeypatch):
    """Otherwise no program with arguments could run a job on a nearly full disk."""
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=10 << 20))
    data = b"--dry-run"

    async def main():
        async with started(tmp_path, LIMITED) as masters:
            await masters.client.upload_blob(BlobId(BLOB.job, blob_hash(data)), io.BytesIO(data), len(data))
            assert data in [path.read_bytes() for path in masters.home.rglob("*") if path.is_file()]

    run(main)


def test_upload_needs_only_a_commit_quorum(tmp_path: Path) -> None:
    """Otherwise two of five masters could commit a job but not accept its data."""

    async def main() -> None:
        flexible = replace(LIMITED, cluster=ClusterSection(consensus="paxos", commit_quorum=2))
        async with started(tmp_path, flexible) as masters:
            await masters.servers[2].stop()
            masters.voters += [Member(MemberId(str(n) * 32), n, masters.voters[2].address) for n in (3, 4)]
            await masters.upload()
            assert [path.read_bytes() for path in masters.copies()] == [DATA] * 2

    run(main)


@with_masters
async def test_client_downloads_a_blob_that_only_some_masters_have(masters: Masters) -> None:
    await masters.upload()
    masters.copies()[0].unlink()
    await masters.client.download_blob(BLOB, str(masters.home / "copy"))
    assert (masters.home / "copy").read_bytes() == DATA
