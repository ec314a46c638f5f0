"""Fast construction of master states with a very large job, for tests of queries."""

from array import array

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.apply.state_machine import apply_entry
from jobrunner.master.locks.table import PackedWinners, SealedOutput
from jobrunner.master.state.commands import Command, CommandEntry, PutChunk, RegisterSession, Submit
from jobrunner.master.state.job_lifecycle import JobEvent
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import RUN_FIELDS, RUN_TIME_BUCKETS, StageRecord, TaskEvent, TaskState
from jobrunner.protocol.client import OutputTotals, StageSpec, SubmitJob
from jobrunner.protocol.values import HostInfo, OutputFile, TaskKind
from jobrunner.support.ids import Epoch, JobId, SessionId, StageName, Token, job_id_from_number
from tests.support.masters.stage_graphs import shuffle_from

LARGE_JOB = job_id_from_number(1)
MAPS, REDUCES = StageName("map"), StageName("reduce")
_FILES = [OutputFile("main", "part", 10, 2_000, "crc32:0")]


def large_state(tasks: int, workers: int = 20, jobs: int = 0) -> MasterState:
    """Return a state with a job that has `tasks` maps, all done, and as many reduces, half of them done.

    `jobs` other jobs wait behind it.
    """
    state = MasterState()
    sessions = [apply(state, _registration(number)) for number in range(workers)]
    submit_job(state, LARGE_JOB, tasks, tasks)
    for number in range(jobs):
        submit_job(state, job_id_from_number(2 + number), 10, 2)
    job = state.jobs[LARGE_JOB]
    setup = job.commit_stages[StageName(TaskKind.SETUP.value)]
    setup._add_rows(0)
    setup.started, setup.ends = 1, {"done": 1}
    setup.transition(0, TaskEvent.FINISHED)
    state.transition_job(job, JobEvent.SET_UP)
    _finish(state, job.stages[MAPS], tasks, [SessionId(id) for id in sessions if isinstance(id, int)])
    _finish(state, job.stages[REDUCES], tasks // 2, [])
    winners = state.locks.winners[LARGE_JOB, REDUCES] = PackedWinners()
    for partition, token in enumerate(job.stages[REDUCES].last_token):
        winners.add(partition, SealedOutput(0, Token(token), SessionId(1), _FILES, 0))
    job.written = OutputTotals(tasks // 2, 10 * (tasks // 2), 2_000 * (tasks // 2))
    return state


def submit_job(state: MasterState, id: JobId, maps: int, reduces: int) -> None:
    data = b"plan" + id.encode()
    apply(state, PutChunk(blob_hash(data), 0, len(data), data))
    stages = [
        StageSpec(MAPS, TaskKind.MAP, maps, final=False),
        StageSpec(REDUCES, TaskKind.REDUCE, reduces, final=True, edges=shuffle_from(MAPS)),
    ]
    submit = SubmitJob(id, "large", f"/out/{id}", blob_hash(data), blob_hash(data), stages, 4, 1, user="etl")
    apply(state, Submit(submit))


def columns_of(stage: StageRecord) -> "list[array[int]]":
    return [getattr(stage, name) for name in stage.__struct_fields__ if isinstance(getattr(stage, name), array)]


def _registration(number: int) -> Command:
    host = HostInfo(f"host{number}", "boot", "pids")
    return RegisterSession(f"dir{number}", "process", number, f"127.0.0.1:{number + 1}", 1, host, 4)


def apply(state: MasterState, command: Command) -> object:
    result = apply_entry(state, CommandEntry(1, 1_000, Epoch(1), command))
    if isinstance(result, Exception):
        raise result
    return result


def _finish(state: MasterState, stage: StageRecord, done: int, owners: list[SessionId]) -> None:
    """Mark the first tasks of a stage as done, with one attempt each."""
    first = state.locks.last_token + 1
    state.locks.last_token += done
    stage.state = bytearray([TaskState.DONE]) * done
    for column in columns_of(stage):
        column.frombytes(bytes(column.itemsize * done))
    stage.last_token = array("Q", range(first, first + done))
    stage.started = stage.done = done
    stage.ends = {"done": done}
    stage.runs = array("I", [0, 0, 700, 1, 1]) * done
    stage.runs[1::RUN_FIELDS] = array("I", range(done))
    stage.run_times, stage.run_ms = [0] * RUN_TIME_BUCKETS, 700 * done
    stage.run_times[10] = done
    if owners:
        stage.done_token, stage.recorded = stage.last_token[:], done
        stage.owner = (array("Q", owners) * (done // len(owners) + 1))[:done]
        stage.bytes = array("Q", [1_000]) * done
        stage.outputs = {id: len(range(place, done, len(owners))) for place, id in enumerate(owners)}
        stage.index_outputs()
