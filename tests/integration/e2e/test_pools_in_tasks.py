"""Functions that start processes or threads of their own."""

import multiprocessing
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import numpy as np
import pytest

import jobrunner as jr
from jobrunner.engine.functions import background
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES

extended = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = LONG_LEASES | {"attempt.failures_max": 1}
    with LocalCluster(
        masters=1, workers=1, slots=1, directory=tmp_path_factory.mktemp("pools") / "cluster", settings=settings
    ) as made:
        yield made


def wait_until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


# --- what the children of a pool see ----------------------------------------------------------------------------------

TARIFFS = """
SURCHARGE = 0

def with_surcharge(cents):
    return cents + SURCHARGE
"""
FUNCTIONS = """
import concurrent.futures, dataclasses, multiprocessing, pathlib, sys, threading
import jobrunner as jr
import tariffs

FACTOR = 1
EXTRAS = {}

@dataclasses.dataclass
class Fare:
    cents: int

def fare(kilometres):
    return Fare(tariffs.with_surcharge(kilometres * FACTOR) + EXTRAS["tip"].cents)

def in_child(method, function, argument):
    if method == "joblib":
        import joblib
        return joblib.Parallel(2)([joblib.delayed(function)(argument)])[0]
    if method == "executor":
        with concurrent.futures.ProcessPoolExecutor(1) as pool:
            return pool.submit(function, argument).result()
    with multiprocessing.get_context(method).Pool(1) as pool:
        return pool.apply(function, [argument])

def ride(method):
    # As on another host, or after an edit.
    pathlib.Path(HOME, "tariffs.py").write_text("raise SystemExit('the edited file was imported')")
    pathlib.Path(HOME, "rides.py").unlink(missing_ok=True)
    EXTRAS["tip"] = Fare(3)
    result = in_child(method, fare, 2)
    return f"{method} {result.cents} {type(result) is Fare}"
"""
CONFIGURE = "FACTOR = 100; tariffs.SURCHARGE = 40; HOME = str(pathlib.Path.cwd())"
COLLECT = "print(*jr.from_items(METHODS).map(ride, **OPTIONS).collect(cluster=CLUSTER, mappers=1), sep='\\n')"
SHAPES = {
    "guard": (f"if __name__ == '__main__':\n    {CONFIGURE}\n    {COLLECT}", ["rides.py"]),
    "no guard": (f"{CONFIGURE}\n{COLLECT}", ["rides.py"]),
    "no file": (f"{CONFIGURE}\n{COLLECT}", ["-c"]),
    "standard input": (f"{CONFIGURE}\n{COLLECT}", ["-"]),
    "module": (f"if __name__ == '__main__':\n    {CONFIGURE}\n    {COLLECT}", ["-m", "rides"]),
}
METHODS = ["fork", "forkserver", "spawn", "executor", "joblib"]


def run_program(cluster, home, ending, arguments=("rides.py",), **constants):
    constants = {"CLUSTER": str(cluster.directory), "OPTIONS": {}} | constants
    source = FUNCTIONS + "".join(f"{name} = {value!r}\n" for name, value in constants.items()) + ending
    (home / "tariffs.py").write_text(TARIFFS)
    (home / "rides.py").write_text(source)
    command = [sys.executable, *arguments, *([source] if "-c" in arguments else [])]
    return subprocess.run(command, input=source, cwd=home, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.parametrize(
    ("shape", "methods", "options"),
    [
        ("guard", ["forkserver", "joblib"], {}),
        ("no guard", ["forkserver"], {}),
        *(pytest.param(shape, METHODS, {}, marks=extended) for shape in SHAPES),
        *(pytest.param(shape, METHODS, {"timeout": 60}, marks=extended) for shape in ("guard", "no file")),
    ],
)
def test_children_see_the_tasks_globals_and_return_its_classes(cluster, tmp_path, shape, methods, options):
    done = run_program(cluster, tmp_path, *SHAPES[shape], METHODS=methods, OPTIONS=options)
    assert done.stdout.splitlines() == [f"{method} 243 True" for method in methods], done.stderr


@extended
def test_children_of_a_job_file_see_the_submitted_code(cluster, tmp_path):
    (tmp_path / "in.txt").write_text("\n".join(METHODS))
    ending = f"{CONFIGURE}\njob = jr.Job(map=lambda method: [(ride(method), 1)])"
    command = ["-m", "jobrunner", "run", "--dir", str(cluster.directory), "rides.py", "in.txt", "--output", "out"]
    done = run_program(cluster, tmp_path, ending, command)
    assert done.returncode == 0, done.stderr
    lines = [line for part in (tmp_path / "out").glob("part-*") for line in part.read_text().splitlines()]
    assert sorted(lines) == sorted(f"{method} 243 True\t1" for method in METHODS)


LATER_CHANGES = """
def scale(number):
    return number * FACTOR

def ride(factor):
    global FACTOR
    FACTOR = factor
    return in_child("joblib", scale, 2)
"""


@extended
def test_children_that_joblib_keeps_see_later_changes_of_a_scripts_globals(cluster, tmp_path):
    done = run_program(cluster, tmp_path, LATER_CHANGES + SHAPES["guard"][0], METHODS=[5, 7])
    assert done.stdout.split() == ["10", "14"], done.stderr


QUEUE_IN_GLOBAL = """
RESULTS = None

def answer(results):
    results.put(in_child("spawn", fare, 2).cents)

def ride(method):
    global RESULTS
    context = multiprocessing.get_context(method)
    RESULTS = context.Queue()
    EXTRAS["tip"] = Fare(3)
    context.Process(target=answer, args=[RESULTS]).start()
    return RESULTS.get(timeout=60)
"""


@extended
def test_child_takes_a_global_queue_and_starts_its_own_pool(cluster, tmp_path):
    done = run_program(cluster, tmp_path, QUEUE_IN_GLOBAL + SHAPES["guard"][0], METHODS=["spawn"])
    assert done.stdout == "243\n", done.stderr


FAILING_IMPORT = """
if pathlib.Path(MARKER).exists():
    raise OSError("the meter is in use")

def ride(method):
    pathlib.Path(MARKER).touch()
    try:
        return in_child(method, abs, -1)
    except Exception:
        return 0
"""
UNPICKLABLE_CHANGE = """
def count_extras(_):
    return len(EXTRAS)

def ride(method):
    EXTRAS["lock"] = threading.Lock()
    assert in_child(method, abs, -1) == 1
    return in_child(method, count_extras, None)
"""


@pytest.mark.parametrize(
    ("functions", "options", "message"),
    [
        (FAILING_IMPORT, {}, "cannot load the job: OSError: the meter is in use"),
        pytest.param(FAILING_IMPORT, {"timeout": 60}, "OSError: the meter is in use", marks=extended),
        pytest.param(UNPICKLABLE_CHANGE, {}, "cannot use global 'EXTRAS' of __main__", marks=extended),
    ],
    ids=["import", "import with timeout", "global"],
)
def test_child_that_would_differ_fails_the_job_by_name(cluster, tmp_path, functions, options, message):
    constants = {"METHODS": ["forkserver"], "OPTIONS": options, "MARKER": str(tmp_path / "marker")}
    done = run_program(cluster, tmp_path, functions + SHAPES["guard"][0], **constants)
    assert done.returncode == 1 and message in done.stderr, done.stderr


# --- what they leave behind -------------------------------------------------------------------------------------------


def file_of(array):
    return str(array.filename)


def leave_files(report, *, with_joblib, hangs):
    lock = multiprocessing.Lock()
    memory = SharedMemory(create=True, size=8)
    paths = [f"/dev/shm/sem.{lock._semlock.name[1:]}", f"/dev/shm/{memory.name}", multiprocessing.util.get_temp_dir()]
    if with_joblib:
        import joblib

        parallel = joblib.Parallel(2, max_nbytes=8).__enter__()
        paths += parallel([joblib.delayed(file_of)(np.arange(100))])
        paths += map(str, Path("/dev/shm").glob(f"sem.loky-{os.getpid()}-*"))
        KEPT.append(parallel)
    KEPT.extend([lock, memory])
    assert all(map(os.path.exists, paths))
    report.with_suffix(".draft").write_text("\n".join(map(os.path.realpath, paths)))
    report.with_suffix(".draft").rename(report)
    time.sleep(20 if hangs else 0)
    return 0


KEPT = []


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not list shared memory")
@pytest.mark.parametrize("with_joblib", [False, pytest.param(True, marks=extended)])
@pytest.mark.parametrize("end", ["success", "kill", pytest.param("timeout", marks=extended)])
def test_shared_memory_and_sockets_are_deleted(cluster, tmp_path, end, with_joblib):
    report = tmp_path / "paths"

    def work(_):
        return {"number": leave_files(report, with_joblib=with_joblib, hangs=end != "success")}

    options = {"timeout": 10 if with_joblib else 3, "on_error": "skip"} if end == "timeout" else {}
    job = jr.from_items([1]).map(work, **options).to_job("jsonl")
    handle = cluster.client.submit(job, output=tmp_path / "out")
    wait_until(report.exists)
    if end == "kill":
        handle.kill()
    wait_until(lambda: not any(map(os.path.exists, report.read_text().splitlines())))


# --- threads ----------------------------------------------------------------------------------------------------------

UPLOADS = ThreadPoolExecutor(1)


def upload(path):
    time.sleep(0.1)
    path.write_text(jr.param("bucket"))
    jr.counter("uploads").add(1)


def in_pool(path):
    UPLOADS.submit(upload, path)


def in_callback(path):
    UPLOADS.submit(time.sleep, 0.05).add_done_callback(lambda _: upload(path))


def in_thread(path):
    threading.Thread(target=upload, args=[path]).start()


async def in_thread_of_coroutine(path):
    in_thread(path)


def after_main_thread(path):
    threading.Thread(target=lambda: (threading.main_thread().join(), upload(path))).start()


class UntilClosed:
    def setup(self):
        self.closed = threading.Event()

    def __call__(self, path):
        threading.Thread(target=lambda: (self.closed.wait(), upload(path))).start()

    def close(self):
        self.closed.set()


class WithSlotPool:
    def setup_slot(self):
        self.closed = threading.Event()
        self.pool = ThreadPoolExecutor(2)
        self.pool.submit(self.closed.wait)
        threading.Thread(target=self.closed.wait).start()

    def __call__(self, path):
        self.pool.submit(upload, path)

    def close_slot(self):
        self.closed.set()


@pytest.mark.parametrize(
    ("function", "options"),
    [
        (in_pool, {}),
        (in_thread, {"timeout": 60}),
        (in_thread_of_coroutine, {}),
        (UntilClosed(), {}),
        (WithSlotPool(), {}),
        pytest.param(in_pool, {"timeout": 60}, marks=extended),
        pytest.param(in_callback, {}, marks=extended),
        pytest.param(in_thread, {"concurrency": 2}, marks=extended),
        pytest.param(after_main_thread, {}, marks=extended),
        pytest.param(WithSlotPool(), {"timeout": 60}, marks=extended),
    ],
)
def test_task_waits_for_the_background_work_of_its_calls(cluster, tmp_path, function, options):
    paths = [tmp_path / f"{number}.jpg" for number in range(4)]
    job = jr.from_items(paths).map(function, **options).map(lambda _: {"done": True}).to_job("jsonl")
    result = cluster.client.submit(job, output=tmp_path / "out", mappers=2, params={"bucket": "photos"}).wait(60)
    assert [path.read_text() for path in paths] == ["photos"] * 4
    assert result.counters["uploads"] == 4


def leave_idle_things(number):
    threading.Thread(target=time.sleep, args=[600], daemon=True).start()
    processes = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
    dropping = ThreadPoolExecutor(1)
    for _ in range(3):
        dropping.submit(time.sleep, 0.01)
    dropping.shutdown(wait=False, cancel_futures=True)
    KEPT.append(processes)
    return UPLOADS.submit(abs, number).result() + processes.submit(abs, number).result()


def test_daemons_and_idle_pools_do_not_delay_a_task(cluster):
    assert jr.from_items([-2]).map(leave_idle_things).collect(cluster=cluster.client) == [4]


THREAD_OF_IMPORT = """
if __name__ != "__main__":
    threading.Thread(target=threading.Event().wait).start()
    concurrent.futures.ThreadPoolExecutor(1).submit(threading.Event().wait)

def ride(number):
    EXTRAS[number] = True
    return number
"""


@extended
def test_threads_of_the_import_do_not_delay_a_task(cluster, tmp_path):
    done = run_program(cluster, tmp_path, THREAD_OF_IMPORT + SHAPES["guard"][0], METHODS=[8])
    assert done.stdout == "8\n", done.stderr


def test_wait_for_a_thread_has_a_reason_and_a_limit(cluster, tmp_path):
    seen = tmp_path / "seen"

    def start_endless_thread(number):
        def run():
            wait_until(seen.exists)
            background.WAIT_S_MAX = 0
            time.sleep(600)

        threading.Thread(target=run, name="mailer").start()
        return {"number": number}

    job = jr.from_items([1]).map(start_endless_thread).to_job("jsonl")
    handle = cluster.client.submit(job, output=tmp_path / "out")
    wait_until(lambda: handle.status().waiting_for == "its thread 'mailer' to finish")
    seen.touch()
    with pytest.raises(jr.JobrunnerError, match="the thread 'mailer' is still running"):
        handle.wait(60)
