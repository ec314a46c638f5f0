"""A function with `cache=` goes through kills of real processes, and no answer that was stored is paid for again."""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.dataset.cache.contents import stored_answers
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import SETTINGS, cluster_for
from tests.support.docs.documentation import ROOT
from tests.support.jobs.paid import ask, paid, pay

KEYS = 40


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    # A lost task must run again, instead of copying its finished work.
    settings = SETTINGS | {"shuffle.coalesce_bytes": 0, "resume.bytes_max": 0}
    with cluster_for(tmp_path_factory.mktemp("cache"), settings, masters=3, workers=2, slots=1) as running:
        yield running


@pytest.fixture(autouse=True)
def repaired(request):
    yield
    if "cluster" in request.fixturenames:
        request.getfixturevalue("cluster").start_missing()


def hold(folder: Path) -> None:
    """Let the first caller wait for the file `go`, and note its process."""
    try:
        os.symlink(str(os.getpid()), folder / "held")
    except FileExistsError:
        return
    while not (folder / "go").exists():
        time.sleep(0.02)
        jr.task().progress()


def ask_with_one_slow_call(number):
    hold(Path(jr.param("folder")))
    return ask(number)


def wait_for_answers_behind_the_slow_call(folder: Path) -> int:
    """Return the process of the slow call, once all other answers are stored, although their task cannot finish."""
    wait_until((folder / "held").is_symlink, what="the slow call")
    wait_until(lambda: len(list(stored_answers(str(folder / "answers")))) == KEYS - 1, what="the other answers")
    return int(os.readlink(folder / "held"))


def kill_workers(cluster, slot):
    for worker in cluster.workers:
        cluster.kill_worker(worker)
    cluster.start_missing()


KILLS = {
    "worker": kill_workers,
    "slot": lambda cluster, slot: os.kill(slot, signal.SIGKILL),
    "leader": lambda cluster, slot: cluster.kill_leader(),
}


@pytest.mark.parametrize("victim", KILLS)
def test_kill_repeats_no_stored_answer(cluster, tmp_path, victim):
    numbers = jr.from_items([{"n": number % KEYS} for number in range(2 * KEYS)])
    answer = jr.apply(ask_with_one_slow_call, "n", type="string", cache=tmp_path / "answers", concurrency=4)
    job = numbers.with_columns(answer=answer).to_job("jsonl")
    handle = cluster.client.submit(job, output=tmp_path / "out", params={"folder": tmp_path}, mappers=1)

    KILLS[victim](cluster, wait_for_answers_behind_the_slow_call(tmp_path))
    (tmp_path / "go").touch()
    report = handle.wait(120).report

    rows = list(jr.open_output(tmp_path / "out"))
    assert [row["answer"].split()[0] for row in rows] == [str(number % KEYS) for number in range(2 * KEYS)]
    assert sorted(paid(tmp_path)) == sorted(map(str, range(KEYS)))
    assert report.cache_hits + report.cache_calls == 2 * KEYS


PROGRAM = """
import sys

import jobrunner as jr
from tests.faults.crash.test_cache import KEYS, ask_with_one_slow_call

if __name__ == "__main__":
    answers = jr.from_items(range(KEYS)).map(ask_with_one_slow_call, cache="answers", concurrency=4)
    print(len(answers.collect(params={"folder": sys.argv[1]}, masters=1, slots=1, mappers=1)))
"""


def test_killed_program_has_stored_its_answers(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "program.py", str(tmp_path)]
    env = os.environ | {"PYTHONPATH": str(ROOT), "XDG_CACHE_HOME": str(tmp_path)}
    with subprocess.Popen(command, cwd=tmp_path, env=env) as program:
        try:
            wait_for_answers_behind_the_slow_call(tmp_path)
        finally:
            program.kill()
    assert len(paid(tmp_path)) == KEYS - 1

    second = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=True)
    assert (second.stdout, len(paid(tmp_path))) == (f"{KEYS}\n", 1)


def fails_at_first(row):
    answer = ask(row["n"])
    if row["n"] % 10 == 0 and not Path(jr.param("folder"), "held").is_symlink():
        raise ConnectionError("an outage")
    return {"n": row["n"], "answer": answer}


def hold_last_row(row):
    if row["n"] == KEYS - 1:
        hold(Path(jr.param("folder")))
    return row


def test_rerun_of_lost_calls_gives_the_same_rows(cluster, tmp_path):
    """Part of the output is finished when all answered rows are lost, and the failed calls would now succeed."""
    numbers = jr.from_items([{"n": number} for number in range(KEYS)])
    job = numbers.map(fails_at_first, cache=tmp_path / "answers", on_error="keep").map(hold_last_row).to_job("jsonl")
    options = {"params": {"folder": tmp_path}, "mappers": 2, "reducers": 2}
    handle = cluster.client.submit(job, output=tmp_path / "out", **options)

    wait_until((tmp_path / "held").is_symlink, what="the last row")
    (last,) = (stage.name for stage in handle.status().stages if stage.name.startswith("3-"))
    cluster.wait_for_tasks(handle, 1, stage=last)
    for worker in cluster.workers:
        cluster.kill_worker(worker)
    for blocks in cluster.directory.glob("worker-*/blocks"):
        shutil.rmtree(blocks)
    cluster.start_missing()
    (tmp_path / "go").touch()
    _, calls, *_ = handle.wait(120).status.stages

    assert calls.attempts["started"] > calls.tasks
    assert [row["n"] for row in jr.open_output(tmp_path / "out")] == [number for number in range(KEYS) if number % 10]
    assert sorted(bad["record"]["n"] for bad in jr.open_output(tmp_path / "out", name="bad_records")) == [0, 10, 20, 30]
    assert len(paid(tmp_path)) == KEYS


async def hangs_at_three(number):
    pay(number)
    time.sleep(600 * (number == 3))
    return (number,)


def crashes_at_three(number):
    pay(number)
    if number == 3:
        os._exit(1)
    return (number,)


@pytest.mark.ci_cases("timeout")
@pytest.mark.parametrize(
    ("function", "options"),
    [(hangs_at_three, {"timeout": 3, "concurrency": 1}), (crashes_at_three, {})],
    ids=["timeout", "crash"],
)
def test_function_in_a_child_process_stores_its_answers(cluster, tmp_path, function, options):
    answers = jr.from_items(range(6)).map(function, cache=tmp_path / "answers", on_error="skip", **options)
    assert answers.collect(cluster=cluster, params={"folder": tmp_path}, mappers=1) == [(0,), (1,), (2,), (4,), (5,)]
    assert sorted(row["answer"] for row in stored_answers(str(tmp_path / "answers"))) == [(0,), (1,), (2,), (4,), (5,)]


def slow_ask(number):
    time.sleep(0.01)
    return ask(number)


@pytest.mark.extended
def test_jobs_that_start_together_mostly_take_different_keys(cluster, tmp_path):
    job = jr.from_items([{"n": number} for number in range(600)])
    job = job.select(answer=jr.apply(slow_ask, "n", type="string", cache=tmp_path / "answers")).to_job("jsonl")
    options = {"params": {"folder": tmp_path}, "mappers": 30}
    handles = [cluster.client.submit(job, output=tmp_path / name, **options) for name in ("one", "two")]
    for handle in handles:
        handle.wait(120)

    calls = Counter(paid(tmp_path))
    assert len(calls) == 600
    assert calls.total() < 900
