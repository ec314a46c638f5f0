"""Benchmark of queries to the leader with a very large job: event loop CPU time and response size.

    python -m benchmarks.queries [--tasks 1000000] [--workers 1000] [--jobs 500] [--rounds 5]

The job has equal numbers of maps (all done) and reduces (half done). A leader that is unresponsive for half a second
triggers an election, so no response may take more than 5 ms. Each result is the best of several rounds.
"""

import argparse
import asyncio
import resource
import time
from typing import cast

import msgspec

from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.service.handlers import Master, RequestDispatcher
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import SnapshotEncoder, decode_state
from jobrunner.master.views import jobs
from jobrunner.protocol.client import GetAttempts, GetClusterEvents, GetColumns, GetHistory, GetJob, ListJobs
from jobrunner.protocol.worker import GetMapOutputs
from jobrunner.support.ids import Epoch, TaskId
from jobrunner.support.settings.structs import Settings
from tests.support.masters.large_jobs import LARGE_JOB, MAPS, REDUCES, large_state


class LeaderOfState:
    """A minimal leader that only holds a state."""

    settings = Settings()

    def __init__(self, state: MasterState) -> None:
        self.state = state
        self._controller = Controller(Epoch(1), 0.0, LeaderLimits(ttl_s=5, queue_max=4, jobs_kept_max=1_000))

    def leading(self) -> Controller:
        return self._controller

    def now(self) -> float:
        return 0.0

    async def barrier(self) -> None:
        pass


def questions(tasks: int) -> dict[str, msgspec.Struct]:
    return {
        "status of the job": GetJob(LARGE_JOB),
        "list of jobs": ListJobs(),
        "attempts, first page": GetAttempts(LARGE_JOB),
        "attempts, from the middle on": GetAttempts(LARGE_JOB, after=f"{REDUCES}/{tasks // 4}"),
        "attempts of the last task": GetAttempts(LARGE_JOB, TaskId(LARGE_JOB, MAPS, tasks - 1)),
        "columns of 32,768 tasks": GetColumns(LARGE_JOB, MAPS, tasks // 2),
        "job history": GetHistory(LARGE_JOB),
        "cluster event log": GetClusterEvents(),
        "where map outputs are, one part": GetMapOutputs(LARGE_JOB, MAPS, 0),
    }


async def ask(requests: RequestDispatcher, asked: dict[str, msgspec.Struct], rounds: int) -> None:
    for name, question in asked.items():
        times, size = [], 0
        for _ in range(rounds):
            began = time.process_time()
            size = len(msgspec.msgpack.encode(await requests.handle(question)))
            times.append(time.process_time() - began)
        print(f"| {name} | {1000 * min(times):.2f} ms | {size:,} bytes |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", type=int, default=1_000_000)
    parser.add_argument("--workers", type=int, default=1_000)
    parser.add_argument("--jobs", type=int, default=500)
    parser.add_argument("--rounds", type=int, default=20)
    options = parser.parse_args()
    state = large_state(options.tasks, options.workers, options.jobs)
    print(f"{resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024:.0f} MiB of memory at most")
    requests = RequestDispatcher(cast("Master", LeaderOfState(state)))
    print("| query | CPU time | size |\n|---|---|---|")
    asyncio.run(ask(requests, questions(options.tasks), options.rounds))
    for name, call in {
        "a page of workers": lambda: jobs.worker_page(state, set())[0],
        "snapshot": lambda: SnapshotEncoder().encode(state),
    }.items():
        began = time.process_time()
        answer = call()
        spent = time.process_time() - began
        encoded = answer if isinstance(answer, bytearray) else msgspec.msgpack.encode(answer)
        print(f"| {name} | {1000 * spent:.1f} ms | {len(encoded):,} bytes |")
    began = time.process_time()
    decode_state(encoded)
    print(f"| snapshot restored | {1000 * (time.process_time() - began):.1f} ms | |")


if __name__ == "__main__":
    main()
