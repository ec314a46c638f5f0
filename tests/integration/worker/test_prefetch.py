"""Prefetching of short maps with real slots: log attribution and slot crashes."""

import asyncio
import select
import signal
import socket
import threading
from pathlib import Path
from typing import Any

import pytest

from jobrunner.engine.functions.reducers import Sum
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.engine.runtime import ipc
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import AttemptFailure, Start
from jobrunner.support.ids import AttemptId, Hash, StageName, Token, job_id_from_number
from jobrunner.worker.process.forkserver import ForkServerHandle
from jobrunner.worker.process.slot import SlotProcess
from tests.support.fakes.scripted_master import Cluster


def speaks(line: str) -> Any:
    import os
    import sys

    if int(line) % 3 == 0:
        print(f"said {line}")
    if int(line) % 3 == 1:
        os.write(2, f"wrote {line}\n".encode())
    if int(line) == 50:
        sys.stdout.flush()
        os.kill(os.getpid(), 9)
    yield line, 1


def test_prefetched_maps_have_separate_logs_and_crash_charges_only_one(
    tmp_path: Path, fork_server: ForkServerHandle
) -> None:
    """The maps are dispatched in advance, so output and crashes must not be attributed to the wrong one."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            count = 100
            job = cluster.job(
                StageFunctions(speaks, Sum()), [f"{number}\n" for number in range(count)], reuse_processes=True
            )
            await asyncio.gather(cluster.master.do(job, TaskKind.MAP, 99), cluster.master.do(job, TaskKind.MAP, 98))
            starts = [job.start(cluster.master.token(), TaskKind.MAP, number) for number in range(98)]
            cluster.master.instruct(*starts)
            for start in starts:
                ended = await cluster.master.end_of(start)
                number = start.attempt.partition
                assert isinstance(ended, AttemptFailure) == (number == 50), ended
                assert cluster.log(start) == (f"said {number}\n".encode() if number % 3 == 0 else b""), number
                assert cluster.log(start, "stderr") == (f"wrote {number}\n".encode() if number % 3 == 1 else b"")
            assert len(cluster.master.ended) == count

    asyncio.run(main())


def test_attempt_is_reported_only_after_its_output_is_drained(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the next attempt's output could be attributed to this one."""
    ours, theirs = socket.socketpair()
    agent, work = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    unheard: list[bool] = []

    def unread(_: int) -> bool:
        unheard.append(not select.select([ours], [], [], 0)[0])
        return len(unheard) < 5  # The output is eventually read.

    monkeypatch.setattr(ipc, "has_unread_bytes", unread)
    start = Start(AttemptId(job_id_from_number(1), StageName("setup"), 0, 0), Token(7), TaskKind.SETUP, Hash("a" * 64))
    slot = SlotProcess(theirs, work, code=None)
    with ours, theirs, agent, work:
        agent.send(ipc.encode(ipc.ExecuteAttempt(start, "/nowhere/plan", "", "", "", "")))
        server = threading.Thread(target=slot.serve)
        monkeypatch.setattr(signal, "signal", lambda *_: None)  # Only the main thread may set handlers.
        monkeypatch.setattr("jobrunner.engine.functions.slot_state._reserve", None)  # The slot sets it for its process.
        server.start()
        ended = ipc.MessageSocket[ipc.FromSlot](ours, ipc.FromSlot).receive_one()
        ours.shutdown(socket.SHUT_WR)
        server.join()
    assert isinstance(ended, ipc.AttemptFinished)
    assert isinstance(ended.report, AttemptFailure)
    assert unheard == [True] * 6
