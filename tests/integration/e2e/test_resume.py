"""Resuming with real processes: after a typo, Ctrl-C and kill -9, on clusters, and with workers replaced or drained."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from jobrunner import open_output
from jobrunner.support.system.portability.process_info import process_alive
from jobrunner.testing.local import LocalCluster, wait_until

JOB = """
import os, time, uuid
import jobrunner as jr

def wait_at(gate):
    while os.path.exists(f"{jr.param('home')}/hold-{gate}"):
        open(f"{jr.param('home')}/waiting.{os.getpid()}", "w").close()
        time.sleep(0.02)
        jr.task().progress()

def parse(line):
    wait_at(line)
    with open(f"{jr.param('home')}/calls", "a") as calls:
        calls.write(line + "\\n")
    jr.counter("lines").add(1)
    yield int(line) % 2, (int(line), uuid.uuid4().hex)  # A second run of a task would give other output.

def total(key, values):
    wait_at("reduce")
    yield key, sum(number for number, _ in values)

job = jr.Job(map=parse, reduce=total)
only_map = jr.Job(map=parse)
"""
FILES = 6
TOTALS = [(0, 6), (1, 9)]


class Home:
    """A user's directory, with a cache and a temporary directory of its own."""

    def __init__(self, path: Path) -> None:
        self.path, self.cache = path, path / "cache/jobrunner/finished"
        self.env = {**os.environ, "XDG_CACHE_HOME": str(path / "cache"), "TMPDIR": str(path / "tmp")}
        for name in ("in", "tmp", "results"):
            (path / name).mkdir()
        for number in range(FILES):
            (path / f"in/{number}.txt").write_text(f"{number}\n")
        (path / "job.py").write_text(JOB)

    def job(self, command: str = "run", target: str = "job.py") -> list[str]:
        """Speculation would duplicate a task at a gate, in a slot that the test needs, or count its calls twice."""
        given = f"{command} {target} in --output results/out --set input.split_files_max=1"
        return [*given.split(), "--set", "attempt.speculation_percent=0", "--param", f"home={self.path}"]

    def start(self, *words: object) -> "subprocess.Popen[str]":
        argv, pipe = [sys.executable, "-m", "jobrunner", *map(str, words)], subprocess.PIPE
        return subprocess.Popen(argv, cwd=self.path, env=self.env, stdout=pipe, stderr=pipe, text=True, process_group=0)

    def run(self, *words: object, status: int = 0) -> tuple[str, str]:
        process = self.start(*words)
        out, err = process.communicate(timeout=120)
        assert process.returncode == status, err
        return out, err

    def edit(self, old: str, new: str) -> None:
        (self.path / "job.py").write_text((self.path / "job.py").read_text().replace(old, new))

    def hold(self, gate: object) -> Path:
        (self.path / f"hold-{gate}").touch()
        return self.path / f"hold-{gate}"

    def wait_at_gate(self) -> int:
        """Wait for a task at a gate, and return its pid."""
        wait_until(lambda: any(self.path.glob("waiting.*")), what="a task at the gate")
        return int(next(self.path.glob("waiting.*")).suffix[1:])

    def open_without(self, gate: Path, pid: int) -> None:
        """Open a gate once this process is gone. It outlives its worker by a moment, in which it could pass."""
        wait_until(lambda: not process_alive(pid), what="the end of the task at the gate")
        gate.unlink()

    @property
    def calls(self) -> list[int]:
        return sorted(map(int, (self.path / "calls").read_text().split()))

    @property
    def totals(self) -> list[tuple[int, int]]:
        return sorted((int(key), int(value)) for key, value in open_output(self.path / "results/out"))


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path)


def command_in(message: str, marker: str) -> list[str]:
    [line] = [line for line in message.splitlines() if marker in line]
    return shlex.split(line.partition(marker)[2])[1:]


def test_typo_in_reducer_is_replayed_and_resumed_with_the_printed_commands(home: Home) -> None:
    home.edit("sum(number", "sun(number")
    _, err = home.run(*home.job(), "--masters", 1, "--job-id", "night-1", status=1)
    assert list((home.path / "results").iterdir()) == []
    assert home.cache.stat().st_mode & 0o777 == 0o700
    home.edit("sun(number", "sum(number")
    replay = command_in(err, "to replay it locally: ")
    assert "NameError" in home.run(*replay, status=1)[1]
    assert "succeeded" in home.run(*replay, "--code", "job.py")[1]
    out, err = home.run(*command_in(err, "to resume it: "), "--json")
    status = json.loads(out)
    assert f"{FILES} of {FILES} in map" in err and "the reduce function changed" in err
    assert (status["report"]["job_id"], status["report"]["outcome"]) == ("night-1", "committed")
    assert [stage["reused"] for stage in status["stages"]] == [FILES, 0]
    assert (home.calls, home.totals, status["counters"]["lines"]) == ([*range(FILES)], TOTALS, FILES)
    assert list(home.cache.iterdir()) == []


@pytest.mark.extended
def test_corrected_dataset_is_replayed_with_the_stages_for_its_reducers(home: Home) -> None:
    program = 'import jobrunner as jr\njob = jr.read_text("in").map(lambda line: {"n": itn(line)}).to_job("jsonl")\n'
    (home.path / "job.py").write_text(program)
    _, err = home.run("run", "job.py", "--output", "results/out", "--masters", 1, "--reducers", 3, status=1)
    home.edit("itn(", "int(")
    assert "succeeded" in home.run(*command_in(err, "to replay it locally: "), "--code", "job.py")[1]


MODEL = """
import jobrunner as jr

class Scale:
    def setup_slot(self):
        with open("factor") as factor, open("shipped") as shipped:
            self.factor = int(factor.read()) + int(shipped.read())

    def __call__(self, line):
        yield int(line) % 2, int(line) * self.factor

def total(key, values):
    yield key, sum(values) // jr.param("divisor", 0)

job = jr.Job(map=Scale, reduce=total, files=["shipped"])
"""


@pytest.mark.extended
def test_file_read_once_for_a_slot_counts_for_all_its_tasks(home: Home) -> None:
    for name, text in {"job.py": MODEL, "factor": "1", "shipped": "0" + " " * 100_000}.items():
        (home.path / name).write_text(text)
    job = *home.job(), "--masters", 1, "--slots", 1, "--resume"
    home.run(*job, status=1)
    assert f"{FILES} of {FILES} in map" in home.run(*job, status=1)[1]
    (home.path / "factor").write_text("2")
    # A function with `setup_slot()` is expensive, so the first resumed run stops.
    for status in (1, 0):
        assert "because the file 'factor' changed" in home.run(*job, "--param", "divisor=1", status=status)[1]
    assert home.totals == [(key, total * 2) for key, total in TOTALS]


CHILDREN = """
import concurrent.futures, functools, multiprocessing, pathlib, subprocess, sys, tempfile
import jobrunner as jr

def in_pool(method, function, argument):
    tempfile.tempdir = "/tmp"  # The test's own directory can be too long for the path of a fork server's socket.
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
        return pool.submit(function, argument).result()

@functools.cache
def factor():
    return int(USE)

def parse(line):
    yield int(line) % 2, int(line) * factor()

def total(key, values):
    yield key, sun(values)

job = jr.Job(map=parse, reduce=total)
"""


@pytest.mark.parametrize(
    ("use", "reason"),
    [
        ("in_pool('fork', pathlib.Path.read_text, pathlib.Path('factor'))", "a child process read files"),
        ("in_pool('fork', int, open('factor').read())", "the file 'factor' changed"),
        ("in_pool('spawn', pathlib.Path.read_text, pathlib.Path('factor'))", "another Python interpreter"),
        ("in_pool('forkserver', pathlib.Path.read_text, pathlib.Path('factor'))", "another Python interpreter"),
        ("subprocess.check_output([sys.executable, '-c', 'print(*open(\"factor\"))'])", "another Python interpreter"),
    ],
    ids=["fork", "fork without reads", "spawn", "forkserver", "subprocess"],
)
@pytest.mark.ci_cases("fork")
def test_task_whose_python_child_may_have_read_a_file_runs_again(home: Home, use: str, reason: str) -> None:
    (home.path / "job.py").write_text(CHILDREN.replace("USE", use))
    (home.path / "factor").write_text("1")
    job = "run", "job.py", "in", "--output", "results/out", "--masters", 1, "--mappers", 1, "--reducers", 1, "--resume"
    home.run(*job, "--set", "attempt.failures_max=1", status=1)
    (home.path / "factor").write_text("2")
    home.edit("sun(", "sum(")
    assert reason in home.run(*job)[1]
    assert home.totals == [(key, total * 2) for key, total in TOTALS]


@pytest.mark.extended
def test_job_whose_tasks_fetch_their_own_splits_is_replayed_resumed_and_published(home: Home) -> None:
    (home.path / "job.py").write_text(JOB.replace("sum(number", "smu(number"))
    with LocalCluster(masters=1, workers=2, slots=1, directory=home.path / ".jobrunner") as cluster:
        words = [*home.job(), "--dir", cluster.directory, "--set", "limits.plan_entries_max=0", "--reducers", 1]
        _, failed = home.run(*words, status=1)
        (job,) = (path.name for path in (cluster.directory / "jobs").iterdir())
        assert "smu" in failed
        (home.path / "job.py").write_text(JOB)
        _, replayed = home.run("replay", f"{job}/reduce/0/0", "--code", "job.py", "--dir", cluster.directory)
        assert replayed.count("reusing upstream task") == FILES
        home.run(*words, "--resume")
    assert home.totals == TOTALS
    assert sorted((home.path / "calls").read_text().split()) == [str(number) for number in range(FILES)]
    manifest = json.loads((home.path / "results/out/_SUCCESS").read_text())
    assert [Path(file["url"]).name for file in manifest["inputs"]] == [f"{number}.txt" for number in range(FILES)]


PROGRAM = """
import sys
import jobrunner as jr

WORDS = [f"word {number}" for number in range(20)]

def parse(line):
    if line == "stop":
        raise jr.NonRetryableError("a bad line")
    yield KEY, 1

if __name__ == "__main__":
    known = BUILD
    settings = {"input.split_files_max": 1}
    job = jr.Job(map=parse, reduce=jr.Sum())
    print(*job.run(input="in", output="out", resume=True, masters=1, slots=1, settings=settings).results(), sep='\\n')
"""


@pytest.mark.parametrize(
    ("key", "build", "expected", "message"),
    [
        ("''.join(set(WORDS))", "None", f"\t{FILES}", f"{FILES - 1} of {FILES} in map"),
        ("hash(WORDS[0]) in known", "{hash(WORDS[0])}", f"true\t{FILES}", "resume: "),
        ("hash(WORDS[0])", "None", f"\t{FILES}", "the hash seed (PYTHONHASHSEED) changed"),
    ],
    ids=["order of a set", "hash of the program", "hash"],
)
@pytest.mark.ci_cases("order of a set")
def test_program_resumes_with_the_same_hash_seed_or_not_at_all(
    home: Home, key: str, build: str, expected: str, message: str
) -> None:
    (home.path / "main.py").write_text(PROGRAM.replace("KEY", key).replace("BUILD", build))
    home.env.pop("PYTHONHASHSEED", None)
    for last_line in ("stop", "go"):
        (home.path / f"in/{FILES - 1}.txt").write_text(last_line)
        done = subprocess.run(
            [sys.executable, "main.py"], cwd=home.path, env=home.env, capture_output=True, text=True, check=False
        )
    [total] = done.stdout.splitlines()
    assert total.lower().endswith(expected)
    assert message in done.stderr


@pytest.mark.extended
def test_map_function_that_pydantic_validates_runs_and_is_reused(home: Home) -> None:
    home.edit("jr.Job(map=parse, reduce", "jr.Job(map=pydantic.validate_call(parse), reduce")
    home.edit("def parse(line)", "import pydantic\ndef parse(line: str)")
    home.edit("sum(number", "sun(number")
    assert "NameError" in home.run(*home.job(), "--masters", 1, status=1)[1]
    home.edit("sun(number", "sum(number")
    home.run(*home.job(), "--masters", 1, "--resume")
    assert (home.calls, home.totals) == ([*range(FILES)], TOTALS)


def test_gc_fails_if_it_cannot_read_the_checkpoint(home: Home) -> None:
    assert "checkpoint: " in home.run("gc", "--checkpoint", "job.py/below", "--delete", status=2)[1]


@pytest.fixture
def other_file_system(home: Home) -> Iterator[None]:
    if not os.access("/dev/shm", os.W_OK) or os.stat("/dev/shm").st_dev == home.path.stat().st_dev:
        pytest.skip("needs a second file system")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        home.env["TMPDIR"] = directory
        yield


@pytest.mark.parametrize(
    ("how", "target", "is_tmp_apart"),
    [
        ("ctrl-c", "job.py:only_map", False),
        ("kill-all", "job.py", True),
        pytest.param("kill", "job.py", False, marks=pytest.mark.extended),
        pytest.param("kill-all", "job.py:only_map", True, marks=pytest.mark.extended),
        pytest.param("ctrl-c", "job.py", True, marks=pytest.mark.extended),
    ],
)
def test_stopped_run_resumes_where_it_was(
    home: Home, request: pytest.FixtureRequest, how: str, target: str, is_tmp_apart: bool
) -> None:
    if is_tmp_apart:
        request.getfixturevalue("other_file_system")
    words, gate = [*home.job(target=target), "--masters", 1, "--slots", 1], home.hold(4)
    process = home.start(*words)
    try:
        pid = home.wait_at_gate()
    finally:
        (os.kill if how == "kill" else os.killpg)(process.pid, signal.SIGINT if how == "ctrl-c" else signal.SIGKILL)
    _, err = process.communicate(timeout=60)
    assert how != "ctrl-c" or command_in(err, "to resume it: ") == [*map(str, words), "--resume"]
    finished = len(home.calls)
    home.open_without(gate, pid)
    _, err = home.run(*words, "--resume")
    assert finished and f"{finished} of {FILES} in map" in err
    assert home.calls == [*range(FILES)]
    assert len(list(open_output(home.path / "results/out"))) == (2 if target == "job.py" else FILES)
    assert [path.name for path in (home.path / "results").iterdir()] == ["out"]


SLOW_MODEL = """
import os, time
import jobrunner as jr

def log(name, text):
    with open(f"{jr.param('home')}/{name}", "a") as file:
        file.write(f"{text}\\n")

class Model:
    def setup_slot(self):
        log("loads", os.getpid())

    def __call__(self, line):
        log("calls", line)
        # The worst moment for a kill: both slots have almost finished a task.
        while int(line) > 450 and int(line) % 50 == 48 and os.path.exists(f"{jr.param('home')}/hold-half"):
            open(f"{jr.param('home')}/waiting.{os.getpid()}", "w").close()
            time.sleep(0.02)
            jr.task().progress()
        yield int(line), 1

class Batches(Model):
    def __call__(self, batch):
        for number in batch["n"].to_pylist():
            list(super().__call__(str(number)))
        return batch

job = jr.Job(map=Model)
dataset = jr.read_parquet("numbers.parquet").map_batches(Batches, batch_size=32).to_job("parquet")
"""


@pytest.mark.parametrize("target", [["job.py:job", "numbers.txt"], ["job.py:dataset"]], ids=["job", "dataset"])
@pytest.mark.extended
def test_killed_model_job_repeats_about_a_tenth_of_its_calls(home: Home, target: list[str]) -> None:
    (home.path / "job.py").write_text(SLOW_MODEL)
    (home.path / "numbers.txt").write_text("".join(f"{number}\n" for number in range(1_000)))
    pq.write_table(pa.table({"n": range(1_000)}), home.path / "numbers.parquet")
    words = ["run", *target, "--output", "results/out", "--slots", 2, "--param", f"home={home.path}"]
    gate = home.hold("half")
    process = home.start(*words)
    try:
        wait_until(lambda: len(list(home.path.glob("waiting.*"))) == 2, what="both slots at the gate")
    finally:
        os.killpg(process.pid, signal.SIGKILL)
    process.communicate(timeout=60)
    pids = [int(path.suffix[1:]) for path in home.path.glob("waiting.*")]
    wait_until(lambda: not any(map(process_alive, pids)), what="the end of the tasks at the gate")
    gate.unlink()
    assert sorted(map(int, (home.path / "loads").read_text().split())) == sorted(pids)
    home.run(*words, "--resume")
    assert set(home.calls) == set(range(1_000)) and len(home.calls) <= 1_000 + 2 * 52
    assert len((home.path / "loads").read_text().split()) <= 4
    assert len(list(open_output(home.path / "results/out"))) == 1_000


@pytest.fixture
def cluster(home: Home) -> Iterator[LocalCluster]:
    with LocalCluster(masters=1, workers=2, slots=1, directory=home.path / ".jobrunner") as made:
        yield made


@pytest.mark.extended
def test_cluster_reuses_work_from_any_worker_until_gc_or_commit(home: Home, cluster: LocalCluster) -> None:
    words = [*home.job(), "--dir", cluster.directory]
    home.edit("sum(number", "sun(number")
    home.run(*words, status=1)
    assert "deleted: job " in home.run("gc", "results/out", "--delete")[0]
    assert "nothing to reuse" in home.run(*words, "--resume", status=1)[1]
    holder = max(range(2), key=lambda at: len(list(cluster.directory.glob(f"worker-{at}/finished/*/*"))))
    # The other worker must fetch its work.
    cluster.client.drain_worker(holder)
    home.edit("sun(number", "sum(number")
    # A trial of the fix must not discard the work.
    home.run(*words, "--limit", 1)
    assert f"{FILES} of {FILES} in map" in home.run(*words, "--resume", "--mode", "overwrite")[1]
    assert (home.calls, home.totals) == (sorted([0, *range(FILES), *range(FILES)]), TOTALS)
    wait_until(lambda: not any(cluster.directory.glob(f"worker-{1 - holder}/finished/*")), what="the deletion")
    assert "resume:" not in home.run(*words, "--resume", "--mode", "overwrite")[1]


def test_replacing_every_worker_reruns_no_task_in_the_checkpoint(home: Home, cluster: LocalCluster) -> None:
    gate = home.hold("reduce")
    handle = cluster.client.job(home.run(*home.job("submit"), "--checkpoint", "shared")[0].strip())
    home.wait_at_gate()
    for number in range(2):
        cluster.kill_worker(number)
    wait_until(lambda: all(one.state == "lost" for one in cluster.status().workers), what="the loss of all workers")
    for number in range(2):
        shutil.rmtree(cluster.directory / f"worker-{number}")
    gate.unlink()
    cluster.start_missing()
    assert handle.wait(90).counters["lines"] == FILES
    assert (home.calls, home.totals) == ([*range(FILES)], TOTALS)
    assert not any(path.is_file() for path in (home.path / "shared").rglob("*"))


def test_drained_worker_hands_over_its_map_output(home: Home, cluster: LocalCluster) -> None:
    gate = home.hold(FILES - 1)
    cluster.client.drain_worker(1)
    handle = cluster.client.job(home.run(*home.job("submit"))[0].strip())
    pid = home.wait_at_gate()
    wait_until(lambda: cluster.client.drain_worker(0).needed == FILES - 1, what="map output on the draining worker")
    cluster.client.drain_worker(1, on=False)
    wait_until(lambda: not cluster.client.drain_worker(0).needed, what="the hand-over")
    cluster.kill_worker(0)
    wait_until(lambda: any(one.state == "lost" for one in cluster.status().workers), what="the loss of the worker")
    home.open_without(gate, pid)
    assert handle.wait(90).counters["lines"] == FILES
    assert (home.calls, home.totals) == ([*range(FILES)], TOTALS)


AGGREGATE_JOB = """
import os
import jobrunner as jr

class Joined(jr.Aggregate):
    def start(self, value):
        return value + "a"

    def merge(self, left, right):
        return left + right

    def finish(self, state):
        assert not os.path.exists(f"{jr.param('home')}/hold-finish")
        return state

pairs = jr.Job(map=lambda line: [(0, line)] * 4, reduce=Joined())
rows = jr.read_text("in").flat_map(lambda line: [line] * 4).aggregate(text=Joined()).to_job("jsonl")
"""


@pytest.mark.parametrize("target", ["pairs", pytest.param("rows", marks=pytest.mark.extended)])
@pytest.mark.parametrize(("letter", "reused"), [pytest.param("a", FILES, marks=pytest.mark.extended), ("b", 0)])
def test_states_are_reused_unless_their_aggregate_was_edited(home: Home, target: str, letter: str, reused: int) -> None:
    (home.path / "job.py").write_text(AGGREGATE_JOB)
    command = [*home.job(target=f"job.py:{target}"), "--masters", 1]
    gate = home.hold("finish")
    _, err = home.run(*command, status=1)
    assert "in finish" in err

    gate.unlink()
    home.edit('"a"', f'"{letter}"')
    out, _ = home.run(*command, "--resume", "--json")
    assert json.loads(out)["stages"][0]["reused"] == reused
    (record,) = open_output(home.path / "results/out")
    assert repr("".join(f"{number}{letter}" * 4 for number in range(FILES))) in repr(record)
