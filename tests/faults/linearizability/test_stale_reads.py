"""Stale reads from a deposed leader by a client that is connected only to that master.

The leader is partitioned and suspended while it is replaced, so it resumes unaware of its successor. For the next few
heartbeat intervals, only the read barrier prevents it from serving stale data.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from jobrunner import Client, JobrunnerError
from jobrunner.protocol.locks import KeyPage, ReadKeys
from jobrunner.protocol.messages import message_decoder
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.protocol.rpc.dialer import connect
from jobrunner.support.settings.structs import Settings
from tests.faults.linearizability.checker import NotLinearizable, Operation, check
from tests.faults.linearizability.models import KeyModel
from tests.faults.linearizability.world import World, world
from tests.support.fakes.loop_thread import LoopThread

# A mutant for the masters: the read barrier is disabled while this file exists.
WITHOUT_BARRIER = """
import os
from jobrunner.master.service.server import MasterServer
right = MasterServer.barrier
async def barrier(self):
    if os.path.exists({path!r}):
        self.require_leader()
    else:
        await right(self)
MasterServer.barrier = barrier
"""
SETTINGS = {"raft.election_ms": 300, "raft.heartbeat_ms": 30}
KEY = "x"
CALL_S = 60.0


class Near:
    """A client that is pinned to one master and ignores leader hints."""

    def __init__(self, running: World, master_id: int) -> None:
        self._loop = LoopThread("near")
        address, token = running.cluster.masters[master_id].listen, running.cluster._cluster.token
        self._connection: Connection = self._loop.run(
            connect(
                address, cluster_id="", cluster_token=token, role="client", decode=message_decoder().decode,
                settings=Settings(), timeout_s=CALL_S,
            )
        )  # fmt: skip

    def ask(self, times: int) -> "list[Any]":
        """Start `times` concurrent reads. Each future yields an Operation, or None if the read was rejected."""
        return [self._loop.spawn(self._read(f"near {number}")) for number in range(times)]

    async def _read(self, process: str) -> Operation | None:
        called = time.monotonic()
        try:
            answer = await self._connection.call(ReadKeys(KEY, exact=True), timeout_s=CALL_S)
        except JobrunnerError:
            return None
        assert isinstance(answer, KeyPage)
        found = [(item.value.decode(), item.modified) for item in answer.items]
        return Operation(process, KEY, "get", None, found[0] if found else None, called, time.monotonic())

    def close(self) -> None:
        self._loop.run(self._connection.close())
        self._loop.close()


@contextmanager
def near(running: World, master_id: int) -> Iterator[Near]:
    made = Near(running, master_id)
    try:
        yield made
    finally:
        made.close()


def put(client: Client, value: str) -> Operation:
    called = time.monotonic()
    item = client.kv.put(KEY, value)
    assert item is not None
    return Operation("far", KEY, "put", value, item.modified, called, time.monotonic())


def replace_while_stopped(running: World, values: tuple[str, str]) -> list[Operation]:
    """Replace a suspended leader, then resume it with reads queued in its socket. Return all operations."""
    leader = running.leader()
    others = [master_id for master_id in range(3) if master_id != leader]
    addresses = [daemon.address for daemon in running.cluster.masters]
    with Client(addresses, token=running.cluster._cluster.token) as far, near(running, leader) as caller:
        operations = [put(far, values[0]), *(future.result(CALL_S) for future in caller.ask(1))]
        running.network.cut(*((leader, each) for each in others), *((each, leader) for each in others))
        pids = running.cluster.pause(running.cluster.masters[leader])
        try:
            operations.append(put(far, values[1]))
            asked = caller.ask(20)
            # Wait for the requests to reach its socket buffer.
            time.sleep(0.1)
        finally:
            running.cluster.resume(pids)
        operations += [future.result(CALL_S) for future in asked]
        running.network.heal(drop=True)
    running.wait_healthy()
    return [each for each in operations if each is not None]


def test_deposed_leader_serves_no_stale_reads(tmp_path: Path) -> None:
    """Also verifies that the checker reports a stale read when the barrier is disabled."""
    planted = tmp_path / "no-barrier"
    program = WITHOUT_BARRIER.format(path=str(planted))
    with world(tmp_path, seed="stale", workers=0, settings=SETTINGS, program=program) as running:
        right = replace_while_stopped(running, ("a", "b"))
        assert any(each.kind == "get" for each in right)
        check(KeyModel(), right)
        planted.touch()
        wrong = replace_while_stopped(running, ("c", "d"))
    with pytest.raises(NotLinearizable) as caught:
        check(KeyModel(), [*right, *wrong])
    assert [each.output for each in caught.value.operations if each.kind == "get"][-1][0] == "c"
