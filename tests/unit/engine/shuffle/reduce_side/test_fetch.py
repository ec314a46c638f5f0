"""Fetching map output from the local disk and over HTTP, and classifying lost output."""

import asyncio
import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pyarrow as pa
import pytest
import uvloop
from aiohttp import web

from jobrunner.engine.functions.reducers import Sum
from jobrunner.engine.shuffle.files.batch_blocks import StoredRuns
from jobrunner.engine.shuffle.files.blocks import ROWS_VERSION, BlocksRequest, PartitionFile, block_path
from jobrunner.engine.shuffle.files.runs import BytesRun, FileRun
from jobrunner.engine.shuffle.map_side import block_server
from jobrunner.engine.shuffle.map_side.batch_writer import BatchWriter
from jobrunner.engine.shuffle.map_side.block_server import blocks_handler
from jobrunner.engine.shuffle.map_side.writer import MapOutputWriter
from jobrunner.engine.shuffle.reduce_side import connections
from jobrunner.engine.shuffle.reduce_side.broadcasts import fetch_broadcast
from jobrunner.engine.shuffle.reduce_side.fetch import (
    BlockCopy,
    FetchedRuns,
    LostOutput,
    MissingOutputs,
    OutputTracker,
    PartitionFetch,
    fetch_runs,
)
from jobrunner.engine.shuffle.reduce_side.reduce import reduce_partition
from jobrunner.protocol.map_outputs import IN_CHECKPOINT, MISSING, ExpectedOwners, moved_outputs
from jobrunner.protocol.values import Weights
from jobrunner.protocol.worker import BlockOwner, LossKind, MapOutputs
from jobrunner.support.errors import Denied, StorageFailed
from jobrunner.support.ids import AttemptId, JobId, SessionId, StageName, Token
from jobrunner.support.spec.plan_values import ShufflePlan

JOB, STAGE = JobId("j-" + "0" * 26), StageName("2-sort.ranges")
PLAN = ShufflePlan(
    reducers=2, buffer_bytes_max=1 << 20, merge_runs_max=8, batch_rows_max=64,
    fetch_bytes_max=1 << 20, fetch_retries_max=2, fetch_timeout_ms=2_000, compression="none",
)  # fmt: skip
MAPS = 4


@contextmanager
def served(
    handler: Callable[[web.Request], Any],
    new_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop,
) -> Iterator[str]:
    """Serve the handler on a free port in a thread, and yield its address."""
    loop = new_loop()
    sock = socket.create_server(("127.0.0.1", 0))
    app = web.Application()
    app.router.add_post("/blocks", handler)
    runner = web.AppRunner(app, shutdown_timeout=0.1)

    async def start() -> None:
        await runner.setup()
        await web.SockSite(runner, sock).start()

    loop.run_until_complete(start())
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield f"127.0.0.1:{sock.getsockname()[1]}"
    finally:
        asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result(60)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(60)
        loop.close()


@pytest.fixture
def outputs(tmp_path: Path) -> MapOutputs:
    """Create MAPS map outputs: even ones on worker 0, odd ones on worker 1 (whose address the test sets)."""
    digests, sizes = [], []
    for number in range(MAPS):
        path = path_of(tmp_path, number)
        writer = MapOutputWriter(tmp_path, path, attempt_of(number), Token(10 + number), 2, PLAN, Sum())
        writer.add([(f"k{i}", number + 1) for i in range(500)])
        summary = writer.finish()
        digests.append(summary.digest)
        sizes.append(summary.bytes)
    owners = [BlockOwner(SessionId(1), "d0", "127.0.0.1:1"), BlockOwner(SessionId(2), "d1", "127.0.0.1:1")]
    tokens = [10 + number for number in range(MAPS)]
    return MapOutputs(1, owners, [number % 2 for number in range(MAPS)], [0] * MAPS, tokens, digests, sizes)


def attempt_of(number: int) -> AttemptId:
    return AttemptId(JOB, STAGE, number, 0)


def path_of(directory: Path, number: int) -> Path:
    return block_path(directory / f"blocks-{number % 2}", attempt_of(number), Token(10 + number))


def at(outputs: MapOutputs, address: str) -> MapOutputs:
    owners = [outputs.owners[0], msgspec.structs.replace(outputs.owners[1], address=address)]
    return msgspec.structs.replace(outputs, owners=owners)


def fetch(
    outputs: MapOutputs, directory: Path, reducer: int = 0, plan: ShufflePlan = PLAN, count: int = 1, **more: Any
) -> FetchedRuns:
    numbers = more.pop("numbers", None)
    needed = more.pop("needed", None)
    slot = more.pop("slot", "slot")
    wanted = PartitionFetch(
        outputs=outputs,
        partitions=range(reducer, reducer + count),
        own_directory="d0",
        blocks_root=directory / "blocks-0",
        job=JOB,
        stage=STAGE,
        cluster_token="secret",
        limits=plan,
        scratch=directory / "job" / slot,
        **more,
    )
    return fetch_runs(wanted, numbers) if needed is None else fetch_broadcast(wanted, numbers, needed=needed)


@pytest.mark.parametrize("bytes_max", [1 << 20, 0])
def test_local_and_remote_outputs_become_runs_in_map_order(outputs: MapOutputs, tmp_path: Path, bytes_max: int) -> None:
    """A different order would change the order of values and the sums of floats."""
    plan = msgspec.structs.replace(PLAN, fetch_bytes_max=bytes_max)
    got = []
    with served(blocks_handler(tmp_path / "blocks-1")) as address:
        for reducer in range(2):
            fetched = fetch(at(outputs, address), tmp_path, reducer, plan)
            assert fetched.input_digest == sum(outputs.digest) % (1 << 64)
            assert all(isinstance(run, FileRun) == (bytes_max == 0) for run in fetched.runs)
            firsts = [next(iter(run.batches())).column("value")[0].as_py() for run in fetched.runs]
            assert firsts == [1, 2, 3, 4]
            got += reduce_partition(fetched.runs, Sum(), plan, tmp_path)
    assert dict(got) == {f"k{i}": 10 for i in range(500)}


@pytest.mark.parametrize("bytes_max", [1 << 20, 0])
def test_range_of_partitions_arrives_with_the_schemas_of_each_map(tmp_path: Path, bytes_max: int) -> None:
    """Partition 2 is empty. Of the remote maps, 3 has the schema of 1, and 5 has another."""
    summaries = []
    for number, name in enumerate("aaaaab"):
        with BatchWriter(
            scratch_dir=tmp_path, path=path_of(tmp_path, number), attempt=attempt_of(number), token=Token(10 + number),
            partitions=5, plan=PLAN, progress=lambda: None,
        ) as writer:  # fmt: skip
            for partition in (0, 1, 3, 4):
                writer.add(partition, pa.record_batch({name: [10 * partition + number]}))
            summaries.append(writer.finish())
    plan = msgspec.structs.replace(PLAN, fetch_bytes_max=bytes_max)
    with served(blocks_handler(tmp_path / "blocks-1")) as address:
        owners = [BlockOwner(SessionId(1), "d0", "127.0.0.1:1"), BlockOwner(SessionId(2), "d1", address)]
        digests = [summary.digest for summary in summaries]
        outputs = MapOutputs(1, owners, [0, 1] * 3, [0] * 6, list(range(10, 16)), digests, [1] * 6)
        fetched = fetch(outputs, tmp_path, 1, plan, count=3)
    rows = [row for batch in StoredRuns(fetched.runs, lambda: None) for row in batch.to_pylist()]
    assert rows == [{name: 10 * partition + number} for partition in (1, 3) for number, name in enumerate("aaaaab")]


def test_connection_is_reused_and_replaced_without_using_up_a_try(outputs: MapOutputs, tmp_path: Path) -> None:
    inner = blocks_handler(tmp_path / "blocks-1")
    transports = []

    async def noting(request: web.Request) -> web.StreamResponse:
        transports.append(request.transport)
        if len(transports) == 3:
            assert request.transport
            request.transport.close()
        return await inner(request)

    plan = msgspec.structs.replace(PLAN, fetch_retries_max=1)
    with served(noting) as address:
        for _ in range(3):
            assert len(fetch(at(outputs, address), tmp_path, plan=plan).runs) == MAPS
    assert transports[0] is transports[1] is transports[2] is not transports[3]


def test_oldest_idle_connections_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "IDLE_MAX", 2)
    idle = connections.IdleConnections()
    peers = [connections.BlockServerAddress(f"host:{port}", None) for port in range(3)]
    opened = [Mock() for _ in peers]
    for peer, connection in zip(peers, opened, strict=True):
        idle.put(peer, connection)
    assert [connection.close.called for connection in opened] == [True, False, False]
    assert [idle.take(peer) for peer in peers] == [None, *opened[1:]]


def test_reducers_visit_workers_in_different_orders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    visited = []

    def refuse(peer: connections.BlockServerAddress, *, token: str, timeout_s: float) -> None:
        visited.append(peer.address)
        raise ConnectionRefusedError

    monkeypatch.setattr(connections.BlockServerAddress, "connect", refuse)
    monkeypatch.setattr("jobrunner.engine.shuffle.reduce_side.fetch._STREAMS_MAX", 1)
    owners = [BlockOwner(SessionId(number), f"other-{number}", f"host:{number}") for number in range(8)]
    outputs = MapOutputs(1, owners, list(range(8)), [0] * 8, [1] * 8, [0] * 8, [1] * 8)
    for reducer in range(20):
        with pytest.raises(LostOutput):
            fetch(outputs, tmp_path, reducer, msgspec.structs.replace(PLAN, fetch_retries_max=1))
    assert len(set(visited[::8])) > 4


@pytest.mark.parametrize("number", [0, 1])
def test_deleted_block_is_reported_missing(outputs: MapOutputs, tmp_path: Path, number: int) -> None:
    path_of(tmp_path, number).unlink()
    with served(blocks_handler(tmp_path / "blocks-1")) as address, pytest.raises(LostOutput) as caught:
        fetch(at(outputs, address), tmp_path)
    assert (caught.value.lost, caught.value.kind) == ((attempt_of(number),), LossKind.MISSING)


@pytest.mark.parametrize("where", [20, -20])
@pytest.mark.parametrize("number", [0, 1])
def test_damaged_block_is_reported_corrupt(outputs: MapOutputs, tmp_path: Path, number: int, where: int) -> None:
    """Covers corruption in both the data and the trailer."""
    path = path_of(tmp_path, number)
    data = bytearray(path.read_bytes())
    data[where] ^= 255
    path.write_bytes(data)
    with served(blocks_handler(tmp_path / "blocks-1")) as address, pytest.raises(LostOutput) as caught:
        fetch(at(outputs, address), tmp_path)
    assert (caught.value.lost, caught.value.kind) == ((attempt_of(number),), LossKind.CORRUPT)


@pytest.mark.parametrize("number", [0, 1])
def test_output_with_wrong_digest_is_rejected(outputs: MapOutputs, tmp_path: Path, number: int) -> None:
    """Otherwise a reducer could seal a mixture of two runs of one map."""
    outputs.digest[number] ^= 1
    with served(blocks_handler(tmp_path / "blocks-1")) as address, pytest.raises(LostOutput) as caught:
        fetch(at(outputs, address), tmp_path)
    assert (caught.value.lost, caught.value.kind) == ((attempt_of(number),), LossKind.CORRUPT)


def test_unresponsive_worker_is_reported_unreachable(outputs: MapOutputs, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        address = f"127.0.0.1:{sock.getsockname()[1]}"
    with pytest.raises(LostOutput) as caught:
        fetch(at(outputs, address), tmp_path)
    assert caught.value.lost == (attempt_of(1), attempt_of(3))
    assert caught.value.kind == LossKind.UNREACHABLE


def test_truncated_response_is_retried(outputs: MapOutputs, tmp_path: Path) -> None:
    """Complete partitions are kept. Mistaking the truncation for the end would lose rows."""
    inner = blocks_handler(tmp_path / "blocks-1")
    asked: list[list[int]] = []

    async def cut(request: web.Request) -> web.StreamResponse:
        wanted = msgspec.msgpack.decode(await request.read(), type=BlocksRequest)
        asked.append([partition for partition, _, _ in wanted.maps])
        if len(asked) > 1:
            return await inner(request)
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"\x01\x00\x00\x00\x00")
        assert request.transport
        request.transport.close()
        return response

    with served(cut) as address:
        assert len(fetch(at(outputs, address), tmp_path).runs) == MAPS
    assert asked == [[1, 3], [1, 3]]


def test_full_local_disk_is_not_blamed_on_remote_worker(outputs: MapOutputs, tmp_path: Path) -> None:
    """Otherwise maps would be rerun on healthy workers, and the full disk would go unreported."""
    (tmp_path / "job" / "slot").mkdir(parents=True)
    (tmp_path / "job" / "slot" / "fetch-1.run").symlink_to("/dev/full")
    plan = msgspec.structs.replace(PLAN, fetch_bytes_max=0)
    with (
        served(blocks_handler(tmp_path / "blocks-1")) as address,
        pytest.raises(StorageFailed, match=r"No space left on device: '.*/fetch-1.run'"),
    ):
        fetch(at(outputs, address), tmp_path, 0, plan)


def test_wrong_token_raises_denied(outputs: MapOutputs, tmp_path: Path) -> None:
    async def refuse(request: web.Request) -> web.Response:
        assert request.headers["Authorization"] == "Bearer secret"
        return web.Response(status=401)

    with served(refuse) as address, pytest.raises(Denied):
        fetch(at(outputs, address), tmp_path)


def test_request_cannot_escape_blocks_directory(tmp_path: Path) -> None:
    import http.client

    with served(blocks_handler(tmp_path)) as address:
        for job, stage in (("../x", "map"), (JOB, "../.."), (JOB, ".."), (JOB, "")):
            connection = http.client.HTTPConnection(address, timeout=5)
            connection.request(
                "POST", "/blocks", msgspec.msgpack.encode(BlocksRequest(job, stage, 0, 1, [(0, 0, 1)], ROWS_VERSION))
            )
            assert connection.getresponse().status == 400
            connection.close()


def write_large(directory: Path, number: int, size: int) -> tuple[bytes, int]:
    """Write a block file whose partition 0 is `size` arbitrary bytes. Return those bytes and the file size."""
    data = bytes(range(256)) * (size >> 8)
    path = path_of(directory, number)
    path.parent.mkdir(parents=True, exist_ok=True)
    with PartitionFile(path.with_suffix(".tmp")) as file:
        for part in (data, b""):
            file.write(part)
            file.end(1)
        return data, file.publish(
            path, attempt=attempt_of(number), token=Token(10 + number), digest=0, weights=Weights()
        )


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("bytes_max", [1 << 30, 0])
def test_large_and_small_partitions_arrive_intact(
    tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop], bytes_max: int
) -> None:
    """sendfile bypasses the transport, whose buffered bytes could otherwise be reordered or interleaved."""
    sizes = [1 << 10, 12 << 20, 1 << 10, 1 << 19]  # Exceeds the socket buffers, so the sender blocks.
    made = [write_large(tmp_path, 2 * number + 1, size) for number, size in enumerate(sizes)]
    maps = 2 * len(sizes)
    bytes_of = [made[number // 2][1] if number % 2 else 0 for number in range(maps)]
    tokens = [10 + number for number in range(maps)]
    plan = msgspec.structs.replace(PLAN, fetch_bytes_max=bytes_max)
    with served(blocks_handler(tmp_path / "blocks-1"), new_loop) as address:
        owner = BlockOwner(SessionId(2), "d1", address)
        outputs = MapOutputs(1, [owner], [0] * maps, [0] * maps, tokens, [0] * maps, bytes_of)
        runs = fetch(outputs, tmp_path, plan=plan).runs
    for run, (data, _) in zip(runs, made, strict=True):
        if isinstance(run, FileRun):
            assert run.path.read_bytes()[run.offset : run.offset + run.length] == data
        else:
            assert isinstance(run, BytesRun) and bytes(run.data) == data


def test_truncated_file_aborts_response(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the reducer would wait for its timeout before retrying."""
    _, size = write_large(tmp_path, 1, 1 << 20)
    with served(blocks_handler(tmp_path / "blocks-1")) as address:
        owner = BlockOwner(SessionId(2), "d1", address)
        outputs = MapOutputs(1, [owner], [0, 0], [0, 0], [10, 11], [0, 0], [0, size])
        assert len(fetch(outputs, tmp_path).runs) == 1
        send = block_server._send

        async def truncate_and_send(*arguments: Any) -> None:
            os.truncate(path_of(tmp_path, 1), 1 << 19)
            await send(*arguments)

        monkeypatch.setattr(block_server, "_send", truncate_and_send)
        with pytest.raises(LostOutput, match="IncompleteRead"):
            fetch(outputs, tmp_path, plan=msgspec.structs.replace(PLAN, fetch_retries_max=1))
        with pytest.raises(LostOutput) as caught:
            fetch(outputs, tmp_path)
    assert caught.value.kind == LossKind.CORRUPT


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_stalled_reducer_does_not_block_server(
    tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    """A reducer may be suspended mid-transfer; the agent must keep serving and be able to shut down."""
    write_large(tmp_path, 1, 64 << 20)
    body = msgspec.msgpack.encode(BlocksRequest(JOB, STAGE, 0, 1, [(1, 0, 11)], ROWS_VERSION))
    with served(blocks_handler(tmp_path / "blocks-1"), new_loop) as address:
        host, _, port = address.rpartition(":")
        head = f"POST /blocks HTTP/1.1\r\nHost: {address}\r\nContent-Length: {len(body)}\r\n\r\n"
        with (
            socket.create_connection((host, int(port)), 5) as stuck,
            socket.create_connection((host, int(port)), 5) as other,
        ):
            for connection in (stuck, other):
                connection.sendall(head.encode() + body)
            assert stuck.recv(8) == b"HTTP/1.1"
            left = 64 << 20
            while left > 0:
                count = len(other.recv(1 << 20))
                assert count
                left -= count


def with_second_owner(outputs: MapOutputs, owner: BlockOwner) -> MapOutputs:
    return msgspec.structs.replace(outputs, owners=[outputs.owners[0], owner])


def first_values(fetched: FetchedRuns) -> list[int]:
    return [next(iter(run.batches())).column("value")[0].as_py() for run in fetched.runs]


def test_slot_that_waits_for_a_lost_broadcast_lets_another_fetch_it_for_both(
    outputs: MapOutputs, tmp_path: Path
) -> None:
    lost = with_second_owner(outputs, MISSING)

    def wait(missing: MissingOutputs) -> MapOutputs:
        with served(blocks_handler(tmp_path / "blocks-1")) as address:
            assert first_values(fetch(at(outputs, address), tmp_path, slot="other", needed=set)) == [1, 2, 3, 4]
        return lost

    fetched = fetch(lost, tmp_path, tracker=OutputTracker(wait, moved=lambda expected: []), needed=set)
    assert first_values(fetched) == [1, 2, 3, 4] and fetched.input_digest == sum(outputs.digest) % (1 << 64)


def test_fetching_a_broadcast_deletes_those_of_finished_stages(outputs: MapOutputs, tmp_path: Path) -> None:
    root = tmp_path / "job" / "broadcasts"
    for stage in ("finished", "needed", "in-use"):
        (root / stage).mkdir(parents=True)
        (root / stage / "1f").touch()
    (tmp_path / "link").hardlink_to(root / "in-use" / "1f")

    with served(blocks_handler(tmp_path / "blocks-1")) as address:
        fetch(at(outputs, address), tmp_path, needed=lambda: {"needed", STAGE})
    assert {path.parent.name for path in root.glob("*/1f")} == {"needed", "in-use"}


def test_reducer_keeps_its_blocks_while_it_waits_for_the_others(outputs: MapOutputs, tmp_path: Path) -> None:
    waits: list[MissingOutputs] = []
    with served(blocks_handler(tmp_path / "blocks-1")) as address:

        def wait(missing: MissingOutputs) -> MapOutputs:
            waits.append(missing)
            if len(waits) > 1:
                return at(outputs, address)

            # Fetching them again would fail.
            for number in (0, 2):
                path_of(tmp_path, number).unlink()
            return with_second_owner(outputs, MISSING)

        fetched = fetch(outputs, tmp_path, tracker=OutputTracker(wait, moved=lambda expected: []))
    assert first_values(fetched) == [1, 2, 3, 4] and fetched.input_digest == sum(outputs.digest) % (1 << 64)
    assert waits == [
        MissingOutputs(STAGE, [1, 3], [attempt_of(1), attempt_of(3)], LossKind.UNREACHABLE),
        MissingOutputs(STAGE, [1, 3], [], LossKind.MISSING),
    ]


@pytest.mark.parametrize("is_lost", [True, False])
@pytest.mark.parametrize("has_begun", [True, False])
def test_silent_worker_is_abandoned_only_if_the_masters_have_lost_it(
    outputs: MapOutputs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_lost: bool, has_begun: bool
) -> None:
    """The worker falls silent before or during its first response. The timeout is longer than any test may take."""
    monkeypatch.setattr("jobrunner.engine.shuffle.reduce_side.fetch._UNRESPONSIVE_S", 0.01)
    send = block_server._send
    inner = blocks_handler(tmp_path / "blocks-1")
    is_silent = threading.Event()
    asked: list[ExpectedOwners] = []
    waits: list[MissingOutputs] = []

    async def fall_silent() -> None:
        is_silent.set()
        while not waits and (is_lost or len(asked) < 3):
            await asyncio.sleep(0.01)

    async def respond(request: web.Request) -> web.StreamResponse:
        if not has_begun:
            await fall_silent()
        return await inner(request)

    async def send_late(*arguments: Any) -> None:
        await fall_silent()
        await send(*arguments)

    monkeypatch.setattr(block_server, "_send", send_late)
    # Stream even these small blocks.
    monkeypatch.setattr(block_server, "_READ_BYTES_MAX", 0)
    with served(respond) as address:
        outputs = at(outputs, address)
        newer = msgspec.structs.replace(outputs, version=2)
        if is_lost:
            newer = with_second_owner(newer, MISSING)

        def moved(expected: ExpectedOwners) -> list[int]:
            # After the wait, the outputs are on this worker again.
            if waits or not is_silent.is_set():
                return []
            asked.append(expected)
            return moved_outputs(newer, expected)

        def wait(missing: MissingOutputs) -> MapOutputs:
            waits.append(missing)
            return outputs

        plan = msgspec.structs.replace(PLAN, fetch_timeout_ms=3_600_000, fetch_retries_max=1)
        fetched = fetch(outputs, tmp_path, plan=plan, tracker=OutputTracker(wait, moved))
    assert first_values(fetched) == [1, 2, 3, 4]
    assert asked[0] == ExpectedOwners(STAGE, 1, {1: SessionId(2)})
    assert waits == [MissingOutputs(STAGE, [1, 3], [], LossKind.MISSING)] * is_lost


def test_reducer_gives_up_if_a_block_that_it_has_is_replaced(outputs: MapOutputs, tmp_path: Path) -> None:
    with served(blocks_handler(tmp_path / "blocks-1")) as address:
        newer = msgspec.structs.replace(at(outputs, address), digest=[7, *outputs.digest[1:]])
        tracker = OutputTracker(wait=lambda missing: newer, moved=lambda expected: [])
        with pytest.raises(LostOutput, match="different output"):
            fetch(with_second_owner(outputs, MISSING), tmp_path, tracker=tracker)


@pytest.mark.parametrize(("is_lost", "bytes_max"), [(True, 1 << 20), (False, 0)])
def test_checkpoint_stands_in_for_a_worker(outputs: MapOutputs, tmp_path: Path, is_lost: bool, bytes_max: int) -> None:
    """The worker is either known to be lost, or does not respond."""
    copies = {10 + number: bytearray(path_of(tmp_path, number).read_bytes()) for number in (1, 3)}

    def open_copy(token: Token) -> BlockCopy:
        data = copies[token]
        return BlockCopy("copy", len(data), lambda length, offset: bytes(data[offset : offset + length]))

    if is_lost:
        outputs = with_second_owner(outputs, IN_CHECKPOINT)
    plan = msgspec.structs.replace(PLAN, fetch_bytes_max=bytes_max)
    assert first_values(fetch(outputs, tmp_path, plan=plan, count=2, open_copy=open_copy)) == [1, 2, 3, 4] * 2
    copies[13][20] ^= 1
    with pytest.raises(LostOutput) as raised:
        fetch(outputs, tmp_path, plan=plan, open_copy=open_copy)
    assert raised.value.lost == (attempt_of(3),)
    assert raised.value.kind is (LossKind.CORRUPT if is_lost else LossKind.UNREACHABLE)


def test_blocks_that_are_not_read_with_their_index_arrive_in_chunks(
    outputs: MapOutputs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with served(blocks_handler(tmp_path / "blocks-1")) as address:
        expected = fetch(at(outputs, address), tmp_path)
        monkeypatch.setattr("jobrunner.engine.shuffle.map_side.block_server._PRELOADED_BYTES_MAX", 0)
        for chunk_bytes in (50, 1 << 20):
            monkeypatch.setattr("jobrunner.engine.shuffle.map_side.block_server.CHUNK_BYTES", chunk_bytes)
            assert fetch(at(outputs, address), tmp_path) == expected
