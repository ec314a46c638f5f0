"""Short maps with real slots: log attribution and slot crashes."""

import asyncio
from pathlib import Path
from typing import Any

from jobrunner.engine.functions.reducers import Sum
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import AttemptFailure
from jobrunner.worker.process.forkserver import ForkServerHandle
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


def test_short_maps_have_separate_logs_and_crash_charges_only_one(
    tmp_path: Path, fork_server: ForkServerHandle
) -> None:
    """The maps share processes, but output and crashes must not be attributed to the wrong one."""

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
