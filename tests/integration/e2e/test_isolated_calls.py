"""Records that end or block their process, on a real cluster."""

import asyncio
import multiprocessing
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.support.system.portability.process_info import process_alive
from jobrunner.support.system.portability.selection import LINUX
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import LONG_LEASES

TIMEOUT_S = 3.0


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(masters=1, workers=1, slots=2, settings=LONG_LEASES) as cluster:
        yield cluster


@pytest.fixture
def options(cluster: LocalCluster) -> dict[str, object]:
    return {"cluster": cluster.client, "mappers": 1}


def block() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    time.sleep(3600)


def parse(number: int) -> dict[str, int]:
    jr.counter("calls").add()
    if number % 10 == 3:
        os.abort()
    if number % 10 == 7:
        os._exit(0)
    return {"id": number}


async def parse_async(number: int) -> dict[str, int]:
    return parse(number)


def kept(output: Path) -> dict[object, str]:
    return {bad["record"]: bad["reason"] for bad in jr.open_output(output, name="bad_records")}


def is_first_time(marker: Path) -> bool:
    existed = marker.exists()
    marker.touch()
    return not existed


@pytest.mark.parametrize(("function", "concurrency"), [(parse, None), (parse, 4), (parse_async, 4)])
def test_many_crashes_in_one_task_cost_only_their_records(function, concurrency, options, tmp_path: Path) -> None:
    numbers = jr.from_items(range(30)).filter(lambda number: re.match(r"\d", str(number)))
    result = numbers.map(function, on_error="keep", concurrency=concurrency).write_json(tmp_path / "out", **options)
    assert list(jr.open_output(tmp_path / "out")) == [
        {"id": number} for number in range(30) if number % 10 not in (3, 7)
    ]
    reasons = kept(tmp_path / "out")
    assert sorted(reasons) == [3, 7, 13, 17, 23, 27]
    assert "SIGABRT" in reasons[3] and "status 0" in reasons[7]
    assert result.counters["calls"] == 24


class Totals:
    def __call__(self, number: int) -> None:
        parse(number)

    def close(self) -> list[int]:
        return [0]


@pytest.mark.parametrize(("function", "on_error", "word"), [(parse, "fail", "SIGABRT"), (Totals, "skip", "close")])
def test_error_names_the_record(function, on_error: str, word: str, options) -> None:
    with pytest.raises(jr.TaskError, match=word) as raised:
        jr.from_items([1, 113, 2]).map(function, on_error=on_error).count(**options)
    assert "the record was 113" in raised.value.__notes__


@dataclass
class Word:
    text: str


class Tokenizer:
    def setup_slot(self) -> None:
        jr.counter("loads").add()

    def setup(self):
        yield {"word": "first", "drawn": 0.0}

    def __call__(self, word: Word):
        jr.named_output("seen").write({"word": word.text})
        row = {"word": word.text + jr.param("suffix"), "drawn": random.random()}
        yield row
        row["word"] = "changed"
        if word.text == "hangs":
            block()
        if word.text == "raises":
            raise KeyError(word.text)


def test_job_with_a_timeout_keeps_its_context(options, tmp_path: Path) -> None:
    job = jr.Job(map=Tokenizer, timeout=TIMEOUT_S, on_error="keep", output_format="jsonl", outputs={"seen": "jsonl"})
    words = [Word(text) for text in ("a", "hangs", "b", "raises")]
    result = job.run(items=words, output=tmp_path / "out", params={"suffix": "!"}, **options)
    rows = list(jr.open_output(tmp_path / "out"))
    assert [row["word"] for row in rows] == ["first", "a!", "b!"]
    assert rows[1]["drawn"] != rows[2]["drawn"], "a new process must not repeat the random numbers"
    assert [row["word"] for row in jr.open_output(tmp_path / "out", name="seen")] == ["a", "b", "raises"]
    reasons = [bad["reason"] for bad in jr.open_output(tmp_path / "out", name="bad_records")]
    assert sorted(reason.partition(":")[0] for reason in reasons) == ["KeyError", "TimeoutError"]
    assert result.status.notes.params_read == {"suffix": True}


def test_function_with_a_timeout_draws_other_numbers_than_its_neighbors(options) -> None:
    drawn = jr.from_items(range(5)).map(lambda _: random.random(), timeout=60)
    pairs = drawn.map(lambda first: (first, random.random())).collect(**options)
    assert len({number for pair in pairs for number in pair}) == 10


class Model:
    def setup_slot(self) -> None:
        self.pid = os.getpid()

    def __call__(self, batch):
        if batch["id"][0].as_py() == 0 and is_first_time(Path(jr.param("marker"))):
            raise OSError("busy")
        return {"pid": [self.pid] * len(batch)}


def test_batches_are_retried_and_their_model_is_loaded_once_per_slot(cluster: LocalCluster, tmp_path: Path) -> None:
    rows = jr.from_items([{"id": number} for number in range(40)])
    pids = rows.map_batches(Model, 2, timeout=60, retries=1, retry_delay=0).map(lambda row: row["pid"])
    found = pids.collect(cluster=cluster.client, mappers=8, params={"marker": tmp_path / "marker"})
    assert len(found) == 40 and len(set(found)) <= 2


def end_twice(directory: Path, number: int) -> int:
    if is_first_time(directory / "first") or is_first_time(directory / "second"):
        os.kill(os.getpid(), signal.SIGKILL)
    return number


def test_no_record_is_blamed_for_sigkill(options, tmp_path: Path) -> None:
    numbers = jr.from_items([1, 2]).map(partial(end_twice, tmp_path), timeout=60, on_error="skip")
    assert numbers.collect(**options) == [1, 2]


def test_records_without_a_pickle_survive_an_accidental_crash_but_cannot_have_a_timeout(options, tmp_path) -> None:
    def unlock(lock: object) -> int:
        return os._exit(1) if is_first_time(tmp_path / "marker") else 1

    locks = jr.from_items([1]).map(lambda _: threading.Lock())
    assert locks.map(unlock).collect(**options) == [1]
    with pytest.raises(jr.TaskError, match="must be picklable"):
        locks.map(unlock, timeout=60, on_error="skip").collect(**options)


def look_up(number: int) -> dict[str, object]:
    return parse(number) | {"text": Path(jr.param("directory"), "table").read_text()}


def check(key: int, rows):
    if not os.path.exists(jr.param("directory") + "/fixed"):
        raise jr.NonRetryableError("not yet")
    return rows


@pytest.mark.parametrize(("text", "timeout", "reused"), [("a", 60, 1), ("b", 60, 0), ("a", 61, 0)])
def test_resume_knows_the_timeout_and_what_the_child_has_read(text, timeout, reused, options, tmp_path: Path) -> None:
    def run(timeout: int, **more: bool) -> jr.JobResult:
        rows = jr.from_items([2, 3]).map(look_up, timeout=timeout, on_error="keep").groupby("id").map_groups(check)
        return rows.write_json(tmp_path / "out", params={"directory": tmp_path}, **options, **more)

    (tmp_path / "table").write_text("a")
    with pytest.raises(jr.TaskError, match="not yet"):
        run(60)
    (tmp_path / "fixed").touch()
    (tmp_path / "table").write_text(text)
    if text != "a":
        with pytest.raises(jr.TaskError, match=r"cannot reuse .*table' changed"):
            run(timeout, resume=True)
    result = run(timeout, resume=True)
    assert result.status.stages[0].reused == reused
    assert list(jr.open_output(tmp_path / "out")) == [{"id": 2, "text": text}]
    assert (list(kept(tmp_path / "out")), result.counters["calls"], result.counters["input.bad_records"]) == ([3], 1, 1)


def test_timeout_is_refused_where_a_call_cannot_be_stopped() -> None:
    numbers = jr.from_items([1])
    for make in (
        partial(numbers.map, parse, concurrency=2),
        partial(numbers.map, parse_async),
        partial(numbers.filter, jr.col("a") > 0),
        partial(jr.Job, map=parse, concurrency=2),
        partial(jr.Job, map=jr.whole_split(lambda records: records)),
    ):
        with pytest.raises(jr.SpecError, match="timeout="):
            make(timeout=1)


def extract(number: int) -> dict[str, int]:
    if number % 1000 == 500:
        os.abort()
    if number % 4000 == 3999:
        block()
    jr.counter("calls").add()
    return {"id": number}


@pytest.mark.extended
def test_bad_records_are_kept_once_although_a_worker_and_the_leader_are_lost(tmp_path: Path) -> None:
    job = jr.from_items(range(20_000)).map(extract, timeout=TIMEOUT_S, on_error="keep").to_job("parquet")
    with LocalCluster(masters=3, workers=2, slots=2, settings={"session.ttl_ms": 10_000}) as cluster:
        handle = cluster.client.submit(job, output=tmp_path / "out", mappers=20)
        wait_until(lambda: handle.status().stages[0].done >= 4, timeout_s=120, what="some finished tasks")
        info = cluster.client.cluster()
        leader = next(master for master in info.masters if master.role == "leader")
        for process in (info.workers[0], leader):
            os.kill(process.pid, signal.SIGKILL)
        result = handle.wait(240)
    bad = [entry["record"] for entry in jr.open_output(tmp_path / "out", name="bad_records")]
    assert sorted(bad) == sorted([*range(500, 20_000, 1000), *range(3999, 20_000, 4000)])
    assert sorted([row["id"] for row in jr.open_output(tmp_path / "out")] + bad) == list(range(20_000))
    assert result.counters["calls"] == 19_975


class Unloadable:
    def __reduce__(self) -> tuple[object, ...]:
        return int, ("not a number",)


def test_what_would_be_lost_between_the_processes_fails_the_job(options) -> None:
    rows = jr.from_items([{"n": 0}, {"n": 1}])
    with pytest.raises(jr.TaskError, match="must be picklable"):
        rows.map(lambda row: row["n"] or Unloadable(), timeout=60, on_error="skip").count(**options)
    with pytest.raises(jr.TaskError, match="changes to its row would be lost"):
        rows.filter(lambda row: row["n"] or row.setdefault("seen", True), timeout=60, on_error="skip").count(**options)


class Buffered:
    def setup_slot(self) -> None:
        self.seen: list[int] = []

    def __call__(self, number: int) -> int:
        self.seen.append(number)
        if number < 0:
            raise jr.NonRetryableError("negative")
        return number

    async def close_slot(self) -> None:
        with open(jr.param("log"), "a") as log:
            print(*self.seen, file=log)


@pytest.mark.parametrize("timeout", [None, 60])
def test_each_slot_is_closed_once(timeout: int | None, cluster: LocalCluster, tmp_path: Path) -> None:
    log = tmp_path / "log"
    options = {"cluster": cluster.client, "params": {"log": log}}
    jr.from_items(range(20)).map(Buffered, timeout=timeout).count(**options)
    assert sorted(map(int, log.read_text().split())) == list(range(20))
    assert len(log.read_text().splitlines()) <= 2

    with pytest.raises(jr.TaskError, match="negative"):
        jr.from_items([-1]).map(Buffered, timeout=timeout).count(**options)
    wait_until(lambda: "-1" in log.read_text(), what="the failed slot to be closed")


class Dropping:
    def setup_slot(self) -> None:
        self.is_connected = True

    def __call__(self, number: int) -> int:
        self.is_connected &= not (number == 20 and is_first_time(Path(jr.param("marker"))))
        assert self.is_connected
        return number


def test_function_with_a_timeout_is_set_up_again(options, tmp_path: Path) -> None:
    numbers = jr.from_items(range(50)).map(Dropping, timeout=60, on_error="skip")
    assert numbers.collect(params={"marker": tmp_path / "marker"}, **options) == list(range(50))


def ask(outage: Path, number: int) -> dict[str, int]:
    if number >= 25 and os.access(outage, os.F_OK):
        raise ConnectionError("unavailable")
    return {"id": number}


def test_outage_is_noticed_across_processes(cluster: LocalCluster, tmp_path: Path) -> None:
    answers = jr.from_items(range(200)).map(partial(ask, tmp_path / "outage"), on_error="keep")
    options = {"cluster": cluster.directory, "mappers": 20, "max_error_rate": 1}
    (tmp_path / "outage").touch()
    with pytest.raises(jr.TaskError, match=r"30 records in a row.*input\.consecutive_failures_max"):
        answers.write_json(tmp_path / "out", settings={"input.consecutive_failures_max": 30}, **options)

    (tmp_path / "outage").unlink()
    result = answers.write_json(tmp_path / "out", resume=True, **options)
    assert [row["id"] for row in jr.open_output(tmp_path / "out")] == list(range(200))
    assert result.status.stages[0].reused > 0


@pytest.mark.parametrize("limit", [{"max_error_rate": 0.2}, {"settings": {"input.bad_records_max": 12}}])
def test_resume_repeats_the_calls_that_failed_the_run(limit, cluster: LocalCluster, tmp_path: Path) -> None:
    answers = jr.from_items(range(40)).map(partial(ask, tmp_path / "outage"), on_error="keep")
    options = {"cluster": cluster.directory, "mappers": 4, "slots_max": 1}
    (tmp_path / "outage").touch()
    with pytest.raises(jr.TaskError, match="more than"):
        answers.write_json(tmp_path / "out", **options, **limit)

    (tmp_path / "outage").unlink()
    result = answers.write_json(tmp_path / "out", resume=True, **options)
    assert (len(list(jr.open_output(tmp_path / "out"))), result.status.stages[0].reused) == (40, 2)


class Overlapping:
    def setup(self) -> None:
        self.both = asyncio.Barrier(2)

    async def __call__(self, row: dict[str, int]) -> int:
        await asyncio.wait_for(self.both.wait(), 30)
        return row["id"]


def test_crash_of_a_parser_leaves_the_next_function_concurrent(options) -> None:
    assert jr.from_items([2, 3, 4]).map(parse, on_error="skip").map(Overlapping).collect(**options) == [2, 4]


def convert(log: Path, ending: str) -> list[tuple[bool, bool]]:
    if ending == "look":
        entries = [line.split() for line in log.read_text().splitlines()]
        return [(process_alive(int(pid)), os.path.exists(path)) for pid, path in entries]

    helper = subprocess.Popen(["sleep", "600"], start_new_session=True)
    with log.open("a") as file:
        print(helper.pid, tempfile.mkdtemp(), file=file)
    {"return": list, "hang": block, "crash": os.abort}[ending]()
    return []


def test_killed_call_leaves_no_process_or_file_but_earlier_files_stay(options, tmp_path: Path) -> None:
    endings = jr.from_items(["return", "hang", "crash", "look"])
    left = endings.flat_map(partial(convert, tmp_path / "log"), timeout=TIMEOUT_S, on_error="skip").collect(**options)
    assert left == [(False, True), *[(False, False)] * 3]


def share_through_manager(number: int) -> int:
    with multiprocessing.get_context("fork").Manager() as manager:
        return manager.list([number])[0]


@pytest.mark.skipif(not LINUX, reason="the short path is in /proc")
def test_function_can_create_sockets_if_the_workers_path_is_long(tmp_path: Path) -> None:
    with LocalCluster(masters=1, workers=1, settings=LONG_LEASES, directory=tmp_path / ("d" * 100)) as cluster:
        assert jr.from_items([7]).map(share_through_manager, timeout=60).collect(cluster=cluster.client) == [7]


SEEN: list[int] = []


def use_library(number: int) -> int:
    import xml.etree.ElementTree

    xml.etree.ElementTree.fromstring(f"<p>{Word(str(number))}</p>")
    return os.getpid()


def change_global(number: int) -> int:
    SEEN.append(number)
    return os.getpid()


class Configured:
    def __init__(self) -> None:
        self.parse = use_library

    def __call__(self, number: int) -> int:
        return self.parse(number)


class Closing(Configured):
    def close(self) -> None:
        pass


class Counting(Configured):
    count = 0

    def setup(self) -> None:
        type(self).count += 1


@pytest.mark.parametrize("function", [use_library, Configured, Configured(), change_global, Closing, Counting])
def test_process_stays_warm_unless_the_function_may_keep_state(function, cluster: LocalCluster) -> None:
    pids = set(jr.from_items(range(4)).map(function, timeout=60).collect(cluster=cluster.client, mappers=4))
    assert len(pids) in ([4] if function in (change_global, Closing, Counting) else [1, 2])


class Billed:
    def setup(self) -> None:
        self.log = os.open(jr.param("log"), os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def __call__(self, line: str):
        os.write(self.log, f"{line} ".encode())
        jr.counter("calls").add()
        {"700": os.abort, "900": block, "1500": {}.popitem}.get(line, list)()
        yield {"id": int(line), "file": jr.task().split.path[-1], "text": "x" * (2 << 20) * (line == "300")}


def test_records_that_travel_together_are_called_once_and_fail_alone(options, tmp_path: Path) -> None:
    for number in range(2):
        (tmp_path / f"in{number}").write_text("".join(f"{1000 * number + id}\n" for id in range(1000)))
    rows = jr.read_text(tmp_path / "in*").flat_map(Billed, timeout=TIMEOUT_S, on_error="keep")
    result = rows.write_json(tmp_path / "out", params={"log": tmp_path / "log"}, **options)

    written = [(row["id"], row["file"]) for row in jr.open_output(tmp_path / "out")]
    assert written == [(id, str(id // 1000)) for id in range(2000) if id not in (700, 900, 1500)]
    lines = {bad["record"]: bad["line"] for bad in jr.open_output(tmp_path / "out", name="bad_records")}
    assert lines == {"700": 701, "900": 901, "1500": 501}
    assert list(map(int, (tmp_path / "log").read_text().split())) == sorted([*range(2000), 700])
    assert result.counters["calls"] == 1998


def refill(count: int):
    row = {}
    for row["id"] in range(count):
        yield row


def download(number: int) -> Path:
    path = Path(jr.task().scratch_directory, "page")
    path.write_text(str(number))
    return path


def test_reading_ahead_changes_no_result_and_adds_no_call(options, tmp_path: Path) -> None:
    even = jr.from_items([40]).flat_map(refill).filter(lambda row: row["id"] % 2 == 0, timeout=60)
    assert even.collect(**options) == [{"id": id} for id in range(0, 40, 2)]

    pages = jr.from_items(range(40)).map(download).map(lambda path: int(path.read_text()), timeout=60)
    assert pages.collect(**options) == list(range(40))

    billed = jr.from_items(list("123456789")).flat_map(Billed, timeout=60)
    billed.take(4, params={"log": tmp_path / "log"}, **options)
    assert (tmp_path / "log").read_text() == "1 2 3 4 "


BUFFERING_SCRIPT = """
import csv, logging.handlers, os
import jobrunner as jr

rows = csv.writer(open("FOLDER/rows", "a"))
opened_later = {}
logger = logging.getLogger("notes")
logger.addHandler(logging.handlers.MemoryHandler(100, target=logging.FileHandler("FOLDER/log")))

def note(number):
    if number < 0:
        os._exit(1)
    rows.writerow([number])
    print(number, file=opened_later.setdefault("file", open("FOLDER/later", "a")))
    logger.warning(number)

if __name__ == "__main__":
    options = {"cluster": jr.Client.from_dir("CLUSTER"), "mappers": 1}
    jr.from_items([1, 2]).filter(note).count(**options)
    jr.from_items([3, 4, -1, 5]).filter(note, timeout=100, on_error="skip").count(**options)
"""


def test_files_and_logs_of_functions_are_flushed(cluster: LocalCluster, tmp_path: Path) -> None:
    source = BUFFERING_SCRIPT.replace("FOLDER", str(tmp_path)).replace("CLUSTER", str(cluster.directory))
    script = tmp_path / "script.py"
    script.write_text(source)
    subprocess.run([sys.executable, script], check=True)

    assert (tmp_path / "rows").read_text().split() == list("12345")
    for name in ("later", "log"):
        assert set((tmp_path / name).read_text().split()) >= set("125")

    script.write_text("import gzip" + source.replace("writer(open", "writer(gzip.open").replace('"a"', '"at"'))
    refused = subprocess.run([sys.executable, script], capture_output=True, text=True, check=False)
    assert "holds a GzipFile" in refused.stderr
