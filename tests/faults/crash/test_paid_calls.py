"""Random pipelines with an expensive function go through kills and edits, and no call of a finished task is repeated.

Each call logs its attempt. After each kill, the masters say which attempts had finished, and the records of those must
not appear in the log again. The exception is a job that has lost the worker with their results: it does not wait for
that worker to return. Some runs start afresh. Once such a run has finished a task of the function, no earlier answer
may be committed. JOBRUNNER_SEED and JOBRUNNER_SEEDS choose the seeds.
"""

import os
import random
import time
import uuid
from collections import defaultdict
from functools import partial

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.client.remote.handle import ENDED
from jobrunner.support.ids import parse_id_path
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import SETTINGS, cluster_for

FIRST_SEED = int(os.environ.get("JOBRUNNER_SEED", "0"))
SEEDS = int(os.environ.get("JOBRUNNER_SEEDS", "3"))
ROWS = 400
IDS = [id for id in range(ROWS) if id % 5]


def ask(log, row):
    time.sleep(0.02)
    job = parse_id_path(str(jr.task().attempt_id)).job
    with open(log, "a") as calls:
        calls.write(f"{jr.task().attempt_id} {row['id']}\n")
    return {"id": row["id"], "shop": row["id"] % 7, "receipt": uuid.uuid4().hex, "job": job}


def ask_all(log, row):
    return [ask(log, row)]


def ask_group(log, id, rows):
    return ask_all(log, {"id": id})


def ask_batch(log, table):
    return pa.Table.from_pylist([ask(log, row) for row in table.to_pylist()])


def broken(row):
    raise jr.NonRetryableError("a mistake")


def from_items(folder):
    return jr.from_items([{"id": id} for id in IDS])


def from_filtered_file(folder):
    pq.write_table(pa.table({"id": range(ROWS)}), folder / "ids.parquet")
    return jr.read_parquet(folder / "ids.parquet").filter(jr.col("id") % 5 != 0)


def from_grouping(folder):
    (folder / "ids.csv").write_text("id\n" + "".join(f"{id}\n" for id in IDS * 2))
    return jr.read_csv(folder / "ids.csv").groupby("id").aggregate(visits=jr.Count())


SOURCES = [from_items, from_filtered_file, from_grouping]
CALLS = [
    lambda rows, log: rows.map(partial(ask, log), expensive=True),
    lambda rows, log: rows.flat_map(partial(ask_all, log), expensive=True, concurrency=2),
    lambda rows, log: rows.map_batches(partial(ask_batch, log), expensive=True, batch_size=4),
    lambda rows, log: rows.groupby("id").map_groups(partial(ask_group, log), expensive=True),
]
# The steps after the function, and the column `n` that they give. They keep the oldest job that gave an answer.
ENDINGS = [
    (lambda rows: rows.select("job", n=jr.col("id") * 2), [2 * id for id in IDS]),
    (lambda rows: rows.filter(jr.col("shop") == 1).select("job", n=jr.col("id")), [id for id in IDS if id % 7 == 1]),
    (
        lambda rows: rows.map(lambda row: {"job": row["job"], "n": row["id"]}, schema={"job": "string", "n": "int64"}),
        IDS,
    ),
    (lambda rows: rows.sort("id").select("job", n=jr.col("id")), IDS),
    (
        lambda rows: rows.groupby("shop").aggregate(job=jr.Min("job"), n=jr.Sum("id")),
        [sum(id for id in IDS if id % 7 == shop) for shop in range(7)],
    ),
]


class Ledger:
    """The log of calls, and how many calls each record had had when its task was known to be finished."""

    def __init__(self, path):
        self.path = path
        self.path.touch()
        self.settled = {}
        self.holders = {}  # For each settled record, the worker that has its result.
        self.interrupted = set()
        self.losses = set()  # The job and the worker of each kill.
        self.fresh_job = ""  # The last job without `resume` that is known to have finished a task of the function.

    def calls(self):
        lines = self.path.read_text().splitlines(keepends=True)
        return [line.split() for line in lines if line.endswith("\n")]

    def attempts_by_record(self):
        attempts = defaultdict(list)
        for attempt, id in self.calls():
            attempts[id].append(attempt)
        return attempts

    def note_kill(self, handle, worker):
        """An interrupted attempt may have written output that its job accepts, but not its record for `resume`."""
        self.losses.add((handle.id, worker.id))

        # The masters may or may not have noticed yet that the worker's process has exited.
        unfinished = (info for info in handle.attempts() if info.state in ("running", "lost_worker"))
        self.interrupted.update(str(info.attempt) for info in unfinished if info.worker_id == worker.id)

    def settle(self, handle):
        workers = {str(info.attempt): info.worker_id for info in handle.attempts() if info.state == "done"}
        finished = workers.keys() - self.interrupted
        for id, attempts in self.attempts_by_record().items():
            for attempt in finished.intersection(attempts):
                self.settled.setdefault(id, len(attempts))
                self.holders.setdefault(id, workers[attempt])

    def start_afresh(self):
        self.settled = {}
        self.holders = {}

    def wait_for_finished_task(self, fresh):
        def is_over():
            self.settle(fresh)
            return self.settled or fresh.status().state in ENDED

        wait_until(is_over, timeout_s=120)
        if self.settled:
            self.fresh_job = fresh.id

    def repeated(self):
        attempts = self.attempts_by_record()
        repeated = {}
        for id, count in self.settled.items():
            later_jobs = {parse_id_path(attempt).job for attempt in attempts[id][count:]}
            if any((job, self.holders[id]) not in self.losses for job in later_jobs):
                repeated[id] = attempts[id]
        return repeated

    def wait_for_calls(self, handle, more):
        goal = len(self.calls()) + more
        wait_until(lambda: len(self.calls()) >= goal or handle.status().state in ENDED, timeout_s=120)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = SETTINGS | {"input.split_files_max": 2}
    with cluster_for(tmp_path_factory.mktemp("paid"), settings, masters=1, workers=2, slots=2) as running:
        yield running


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
def test_no_call_of_a_finished_task_is_repeated(cluster, tmp_path, seed):
    chance = random.Random(seed)
    ledger = Ledger(tmp_path / "calls")
    answers = chance.choice(CALLS)(chance.choice(SOURCES)(tmp_path), str(ledger.path))

    def submit(rows, *, resume=True):
        job = rows.to_job(chance.choice(["jsonl", "parquet", "csv"]))
        return cluster.client.submit(job, output=tmp_path / "out", resume=resume)

    # These runs cannot commit, however far they get.
    for resume in chance.choice([(True, True), (True, False), (True, False, True)]):
        ending, _ = chance.choice(ENDINGS)
        if not resume:
            ledger.start_afresh()
        handle = submit(ending(answers).map(broken), resume=resume)
        for _ in range(chance.randrange(3)):
            ledger.wait_for_calls(handle, chance.randrange(20, 80))
            ledger.settle(handle)
            worker = chance.choice(cluster.workers)
            cluster.kill_worker(worker)
            ledger.note_kill(handle, worker)
            cluster.start_missing()
        ledger.wait_for_calls(handle, chance.randrange(40, 120))
        ledger.settle(handle)
        if not resume:
            ledger.wait_for_finished_task(handle)
        if handle.status().state not in ENDED:
            handle.kill()
        handle.ended(120, cleanup=True)

    ending, expected = chance.choice(ENDINGS)
    result = submit(ending(answers)).wait(120)
    assert sorted(int(row["n"]) for row in jr.open_output(tmp_path / "out")) == sorted(expected)
    assert min(row["job"] for row in jr.open_output(tmp_path / "out")) >= ledger.fresh_job
    assert ledger.settled
    assert not ledger.repeated(), [stage.reruns for stage in result.status.stages]
