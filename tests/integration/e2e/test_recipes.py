"""Every recipe in docs/recipes, run as printed, with checks of what it has computed and written."""

import json
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from decimal import Decimal
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
import psycopg
import pyarrow as pa
import pyarrow.parquet
import pytest
from deltalake import DeltaTable

import jobrunner as jr
from jobrunner.cluster.directory import free_ports
from jobrunner.dataset.cache.contents import stored_answers
from jobrunner.testing.local import wait_until
from tests.support.docs.documentation import ROOT, blocks, clone, read
from tests.support.preloading.forked_python import FORKED_PYTHON
from tests.support.programs.downloads import MODEL_LIBRARIES, environment_with
from tests.support.programs.logrotate import rotate
from tests.support.stores.postgres import postgres

pytestmark = pytest.mark.timeout(1800)  # The first run of an extended test installs its environment.

RECIPES = ROOT / "docs/recipes"
SCHEDULER_WAIT_S = 300

# Appended to a scheduler's recipe. The first try is killed after its commit, before the scheduler hears of it.
KILL_AFTER_COMMIT = """

import os, signal, jobrunner

def write_and_die(*arguments, write=jobrunner.Dataset.write_delta, **options):
    result = write(*arguments, **options)
    report = result.report
    with open(os.environ["RECIPE_TRIES"], "a") as tries:
        print(report.outcome, report.rows_inserted, file=tries)
    if report.outcome == "committed":
        os.kill(os.getpid(), signal.SIGKILL)
    return result

jobrunner.Dataset.write_delta = write_and_die
"""


def block(name: str, language: str) -> str:
    (text,) = (text for found, text in blocks(RECIPES / name) if found == language)
    return text


def scheduler_recipe(package: str) -> str:
    (text,) = (text for _, text in blocks(RECIPES / "schedulers.md") if package in text)
    return text


def delta_rows(path: Path, *columns: str, version: int | None = None) -> list[tuple[Any, ...]]:
    table = DeltaTable(path, version=version).to_pyarrow_table(columns=list(columns), engine="datafusion")
    return sorted(tuple(row.values()) for row in table.to_pylist())


@pytest.mark.usefixtures("either_way")
def test_repeated_day_replaces_only_itself(tmp_path: Path) -> None:
    names = read(RECIPES / "daily-partitions.md", tmp_path)
    days = [(id, day.day) for id, day in delta_rows(tmp_path / "lake/sales", "id", "day")]
    assert days == [(1, 14), (2, 14), (3, 14), (4, 15), (5, 15), (6, 15)]
    assert "files: 1 read, 1 skipped" in names["one_day"].explain()


@pytest.mark.extended
def test_failed_task_is_replayed_in_the_debugger(tmp_path: Path) -> None:
    read(RECIPES / "debugging.md", tmp_path)
    assert not (tmp_path / "traffic").exists()


@pytest.mark.usefixtures("either_way")
@pytest.mark.extended
def test_late_sale_is_added_to_its_day(tmp_path: Path) -> None:
    read(RECIPES / "daily-totals.md", tmp_path)
    assert delta_rows(tmp_path / "lake/daily_totals", "cents") == [(70,), (1245,)]


@pytest.mark.usefixtures("either_way")
def test_latest_change_wins(tmp_path: Path) -> None:
    read(RECIPES / "upserts.md", tmp_path)
    assert delta_rows(tmp_path / "lake/customers", "id", "city") == [(1, "Turin"), (3, "Austin")]


@pytest.mark.usefixtures("either_way")
def test_failed_checks_stop_tuesday(tmp_path: Path) -> None:
    read(RECIPES / "quality-checks.md", tmp_path)
    assert delta_rows(tmp_path / "lake/checked", "id", "city") == [(1, "London"), (2, "New York")]


@pytest.mark.usefixtures("either_way")
def test_backfill_replaces_its_days_in_one_commit(tmp_path: Path) -> None:
    read(RECIPES / "backfill.md", tmp_path)
    table = tmp_path / "lake/revenue"
    assert DeltaTable(table).version() == 1
    assert [cents for _, cents in delta_rows(table, "day", "cents", version=0)] == [2099, 3000, 1780]
    assert [cents for _, cents in delta_rows(table, "day", "cents")] == [2099, 2550, 1780]


@pytest.mark.usefixtures("either_way")
def test_totals_reach_postgresql(tmp_path: Path) -> None:
    with postgres() as server, psycopg.connect(server.url, autocommit=True) as connection:
        connection.execute(block("postgresql.md", "sql"))
        read(RECIPES / "postgresql.md", tmp_path, {"postgresql://ann@db.example.com/shop": server.url})
        totals = connection.execute("SELECT customer, orders, total FROM customer_totals ORDER BY 1").fetchall()
    assert totals == [("ann", 2, Decimal("22.40")), ("bob", 1, Decimal("25.00"))]


@pytest.mark.usefixtures("either_way")
@pytest.mark.extended
def test_watermark_finds_changed_and_late_rows(tmp_path: Path) -> None:
    with postgres() as server, psycopg.connect(server.url, autocommit=True) as connection, clone(tmp_path):
        connection.execute(block("watermark.md", "sql"))
        program = block("watermark.md", "python").replace("postgresql://ann@db.example.com/shop", server.url)
        names: dict[str, Any] = {}
        exec(program, names)
        connection.execute("UPDATE orders SET status = 'paid', updated = '2026-12-03 09:00Z' WHERE id = 2")
        connection.execute("INSERT INTO orders VALUES (3, 'open', '2026-12-02 08:30Z')")
        exec(program, names)
    assert names["result"].report.rows_read == 2
    assert delta_rows(tmp_path / "lake/orders", "id", "status") == [(1, "paid"), (2, "paid"), (3, "open")]


@pytest.mark.usefixtures("either_way")
def test_each_version_ends_at_the_next_change(tmp_path: Path) -> None:
    read(RECIPES / "changing-dimensions.md", tmp_path)
    versions = delta_rows(tmp_path / "lake/customer_history", "id", "valid_from", "valid_to", "city")
    ids, starts, ends, _ = zip(*versions, strict=True)
    assert ids == (1, 1, 1, 2, 3) and ends[:2] == starts[1:3]
    assert [city for _, _, end, city in versions if end is None] == ["Turin", "Austin"]


@pytest.mark.usefixtures("either_way")
def test_each_shop_keeps_its_two_largest_sales(tmp_path: Path) -> None:
    names = read(RECIPES / "top-n.md", tmp_path)
    assert [row["id"] for row in names["top"].collect(inline=True)] == [1, 7, 5, 8, 6]
    assert names["top"].schema == names["sales"].schema


@pytest.mark.usefixtures("either_way")
def test_sketches_estimate_distinct_counts_and_quantiles(tmp_path: Path) -> None:
    pytest.importorskip("datasketches", reason="it has no wheel for Python 3.14, and its build clones from GitHub")
    names = read(RECIPES / "sketches.md", tmp_path)
    rows = jr.from_items([{"id": 2**63 + n % 10_000, "n": n} for n in range(20_000)])
    summary = rows.aggregate(ids=names["ApproxDistinct"]("id"), high=names["ApproxQuantile"]("n", 0.9))
    assert summary.collect(inline=True, mappers=3) == [pytest.approx({"ids": 10_000, "high": 18_000}, rel=0.06)]


@pytest.mark.usefixtures("either_way")
def test_pause_starts_a_session(tmp_path: Path) -> None:
    names = read(RECIPES / "sessions.md", tmp_path)
    sessions = [(row["user"], row["clicks"]) for row in names["sessions"].collect(inline=True)]
    assert sessions == [("ann", 3), ("ann", 1), ("bob", 2)]


@pytest.mark.usefixtures("either_way")
@pytest.mark.extended
def test_near_duplicates_are_dropped(tmp_path: Path) -> None:
    read(RECIPES / "near-duplicates.md", tmp_path)
    kept = [line for part in (tmp_path / "unique").glob("part-*") for line in part.read_text().splitlines()]
    documents = (ROOT / "examples/data/documents.jsonl").read_text().splitlines()
    assert sorted(kept) == [documents[0], documents[1], documents[3]]


def test_duplicate_customers_are_found_although_the_program_is_killed(tmp_path: Path) -> None:
    program = block("duplicate-customers.md", "python").replace("examples/", f"{ROOT}/examples/")
    test_of_convergence = "    if labels.filter"
    kill = "    if number == 1:\n        import os\n        os.kill(os.getpid(), 9)\n"
    killed = [*FORKED_PYTHON, program.replace(test_of_convergence, kill + test_of_convergence)]
    assert subprocess.run(killed, cwd=tmp_path, check=False).returncode == -signal.SIGKILL
    finished_rounds = {path: path.stat().st_mtime_ns for path in tmp_path.glob("rounds/*/part-*")}

    subprocess.run([*FORKED_PYTHON, program.replace('shutil.rmtree("rounds")', "")], cwd=tmp_path, check=True)
    assert finished_rounds and finished_rounds == {path: path.stat().st_mtime_ns for path in finished_rounds}
    customers = pyarrow.parquet.read_table(tmp_path / "customers").sort_by("id")
    assert customers["customer"].to_pylist() == [1, 1, 1, 1, 5, 5, 7]


@pytest.mark.extended
def test_failed_calls_are_repeated_or_kept(tmp_path: Path) -> None:
    with flaky_service() as (url, requests):
        read(RECIPES / "flaky-api.md", tmp_path, {"https://api.example.com": url, "delay=2": "delay=0.01"})
    paid = pyarrow.parquet.read_table(tmp_path / "paid").sort_by("id")
    assert paid["method"].to_pylist() == [f"card {id}" for id in (1, 2, 3, 5, 6, 7, 8)]
    assert requests[4] >= 6


@pytest.mark.usefixtures("either_way")
def test_workbook_gives_typed_rows(tmp_path: Path) -> None:
    rows = read(RECIPES / "workbooks.md", tmp_path)["stock"].collect(inline=True)
    assert [(row["item"], row["pieces"], str(row["counted"])) for row in rows] == [
        ("bolt", 4, "2026-12-20"),
        ("nut", 17, "2026-12-21"),
        ("washer", None, "None"),
    ]


@pytest.mark.usefixtures("either_way")
def test_images_are_classified(tmp_path: Path) -> None:
    read(RECIPES / "images.md", tmp_path)
    rows = pyarrow.parquet.read_table(tmp_path / "labels").to_pylist()
    assert {Path(row["path"]).name: row["label"] for row in rows} == {"sky.png": "blue", "sunset.jpg": "green"}


@pytest.mark.extended
def test_tests_of_a_job_pass(tmp_path: Path) -> None:
    read(RECIPES / "testing.md", tmp_path)


@contextmanager
def flaky_service() -> Iterator[tuple[str, Counter[int]]]:
    """Yield the URL of a server, and its requests by id. It refuses the first two for each id, and does not know 4."""
    requests: Counter[int] = Counter()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            id = int(self.path.removeprefix("/payments/"))
            requests[id] += 1
            if requests[id] == 1:
                self.send_error(HTTPStatus.TOO_MANY_REQUESTS)
            elif requests[id] == 2:
                self.send_error(HTTPStatus.SERVICE_UNAVAILABLE)
            elif id == 4:
                self.send_error(HTTPStatus.NOT_FOUND)
            else:
                self.send_response(HTTPStatus.OK)
                self.send_header("Content-Type", "application/json")
                self.end_headers()
                self.wfile.write(json.dumps({"method": f"card {id}"}).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", requests
        finally:
            server.shutdown()


@pytest.mark.extended
def test_similar_documents_get_similar_embeddings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    programs = environment_with("sentence-transformers==6.4.0")
    monkeypatch.delenv("SSL_CERT_FILE")  # See tests/conftest.py.
    with clone(tmp_path):
        program = "\n".join(text for language, text in blocks(RECIPES / "embeddings.md") if language == "python")
        Path("embed.py").write_text(program)
        subprocess.run([programs / "python", "embed.py"], check=True)
    table = pyarrow.parquet.read_table(tmp_path / "embeddings").sort_by("id")
    assert table["embedding"].type == pa.list_(pa.float32(), 384)
    vectors = np.array(table["embedding"].to_pylist())
    similarity = vectors @ vectors.T
    assert np.allclose(similarity.diagonal(), np.ones(5), atol=1e-4)
    assert similarity[0, 2] > 0.9 > 0.6 > similarity[0, 1], "documents 1 and 3 differ in one word"


CHECK_SHARDS = """
from pathlib import Path

tokenizer = Tokenizer.from_pretrained("openai-community/gpt2").compile()
train, test = ([tokenizer.decode(row["input_ids"]) for row in shards[name]] for name in ("train", "test"))
extracted = {trafilatura.extract(page.read_bytes()) for page in Path("examples/data/pages").iterdir()}
long_texts = sorted(text for text in extracted if len(text) >= 500)
assert train and test and sorted(train + test) == long_texts and len(long_texts) < len(extracted)
"""


@pytest.mark.extended
def test_each_long_text_is_in_one_shard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    programs = environment_with(*MODEL_LIBRARIES)
    monkeypatch.delenv("SSL_CERT_FILE")  # See tests/conftest.py.
    monkeypatch.setenv("HF_DATASETS_CACHE", str(tmp_path / "cache"))
    pages = shutil.copytree(ROOT / "examples/data/pages", tmp_path / "examples/data/pages")
    shutil.copy(pages / "tutorial-arch.html", pages / "duplicate.html")
    program = "\n".join(text for _, text in blocks(RECIPES / "training-set.md"))
    (tmp_path / "prepare.py").write_text(program + CHECK_SHARDS)
    subprocess.run([programs / "python", "prepare.py"], cwd=tmp_path, check=True)
    assert len(list(tmp_path.glob("shards/train/part-*"))) == 2


@pytest.fixture
def scheduler_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, which also stands for /data."""
    (tmp_path / "sales").symlink_to(ROOT / "examples/data/sales")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SSL_CERT_FILE")  # See tests/conftest.py.
    monkeypatch.setenv("RECIPE_TRIES", str(tmp_path / "tries"))
    return tmp_path


def with_kill(pipeline: str, home: Path) -> str:
    return pipeline.replace('"/data/', f'"{home}/') + KILL_AFTER_COMMIT


@contextmanager
def daemon(*command: str) -> Iterator[None]:
    with subprocess.Popen(command, start_new_session=True) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def wait_for_run(database: Path, query: str) -> str:
    """Return the state that `query` finds in a scheduler's database, once it finds one. Their commands start slowly."""
    with closing(sqlite3.connect(database, timeout=SCHEDULER_WAIT_S)) as connection:
        wait_until(lambda: connection.execute(query).fetchall(), what="the run to end", timeout_s=SCHEDULER_WAIT_S)
        ((state,),) = connection.execute(query).fetchall()
    return state


def check_retry_added_nothing(home: Path) -> None:
    assert (home / "tries").read_text().splitlines() == ["committed 3", "already committed 3"]
    assert delta_rows(home / "lake/sales", "id") == [(1,), (2,), (3,)]


@pytest.mark.extended
def test_airflow_retries_without_duplicates(scheduler_home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    programs = environment_with("apache-airflow==3.4.1")
    (port,) = free_ports("127.0.0.1", 1)
    variables = {
        "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
        "AIRFLOW_HOME": str(scheduler_home),
        "AIRFLOW__API__BASE_URL": f"http://127.0.0.1:{port}",
        "AIRFLOW__CORE__DAGS_ARE_PAUSED_AT_CREATION": "false",
        "AIRFLOW__CORE__LOAD_EXAMPLES": "false",
        "AIRFLOW__CORE__PARALLELISM": "1",
        # There is no file for today.
        "AIRFLOW__SCHEDULER__USE_JOB_SCHEDULE": "false",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    Path("dags").mkdir()
    Path("dags/daily_sales.py").write_text(with_kill(scheduler_recipe("airflow"), scheduler_home))
    subprocess.run(["airflow", "db", "migrate"], check=True)
    subprocess.run(["airflow", "dags", "reserialize"], check=True)

    with daemon("airflow", "api-server", "--apps", "execution", "--host", "127.0.0.1", "--port", str(port)):
        subprocess.run(["airflow", "dags", "trigger", "daily_sales", "--logical-date", "2026-12-14"], check=True)
        wait_until(lambda: is_listening(port), what="the API server to start", timeout_s=SCHEDULER_WAIT_S)
        with daemon("airflow", "scheduler", "--skip-serve-logs"):
            query = "SELECT state FROM dag_run WHERE state IN ('success', 'failed')"
            assert wait_for_run(scheduler_home / "airflow.db", query) == "success"

    check_retry_added_nothing(scheduler_home)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.extended
def test_dagster_retries_without_duplicates(scheduler_home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    programs = environment_with("dagster==1.13.35")
    monkeypatch.setenv("PATH", f"{programs}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("DAGSTER_HOME", str(scheduler_home))
    (scheduler_home / "dagster.yaml").write_text("telemetry: {enabled: false}\n")
    Path("assets.py").write_text(with_kill(scheduler_recipe("dagster"), scheduler_home))
    tags = json.dumps({"dagster/partition": "2026-12-14"})
    subprocess.run(["dagster", "job", "launch", "-f", "assets.py", "-j", "daily_sales", "--tags", tags], check=True)
    # It takes the run from the queue.
    with daemon("dagster-daemon", "run", "-f", "assets.py"):
        query = "SELECT status FROM runs WHERE status IN ('SUCCESS', 'FAILURE')"
        assert wait_for_run(scheduler_home / "history/runs.db", query) == "SUCCESS"
    check_retry_added_nothing(scheduler_home)


@pytest.mark.extended
def test_table_maintenance(tmp_path: Path) -> None:
    read(RECIPES / "table-maintenance.md", tmp_path)


class LabelService(ThreadingHTTPServer):
    """A service that counts its successful calls, and stalls after 1,290 of them until it `is_released`."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), LabelHandler)
        self.paid: list[int] = []
        self.failing: set[int] = set()
        self.is_stalled = threading.Event()
        self.is_released = threading.Event()


class LabelHandler(BaseHTTPRequestHandler):
    server: LabelService

    def do_POST(self) -> None:
        id = int(self.rfile.read(int(self.headers["Content-Length"])).split()[-1])
        if len(self.server.paid) >= 1290:
            self.server.is_stalled.set()
            self.server.is_released.wait()
        if id in self.server.failing:
            self.send_error(HTTPStatus.SERVICE_UNAVAILABLE)
            return

        self.server.paid.append(id)
        with suppress(ConnectionError):
            self.send_response(HTTPStatus.OK)
            self.end_headers()
            self.wfile.write(json.dumps({"label": id % 7}).encode())

    def log_message(self, *arguments: object) -> None:
        pass


@pytest.mark.extended
def test_few_labels_are_paid_for_twice(tmp_path: Path) -> None:
    def add_texts(ids: range) -> None:
        lines = [json.dumps({"id": id, "text": f"the review with the number {id}"}) + "\n" for id in ids]
        (tmp_path / f"texts-{ids.start}.jsonl").write_text("".join(lines))

    def run() -> list[tuple[Any, ...]]:
        subprocess.run(command, cwd=tmp_path, check=True)
        return sorted((row["id"], row["label"]) for row in jr.open_output(tmp_path / "labels"))

    service = LabelService()
    threading.Thread(target=service.serve_forever, daemon=True).start()
    program = block("labels.md", "python").replace("https://api.example.com", f"http://127.0.0.1:{service.server_port}")
    program = program.replace("examples/data/documents", "texts-*").replace("retries=2", "retries=2, retry_delay=0")
    (tmp_path / "labels.py").write_text(program)
    command = [sys.executable, "labels.py"]
    add_texts(range(2000))
    service.failing = set(range(1900, 2000, 5))

    try:
        with subprocess.Popen(command, cwd=tmp_path) as interrupted:
            wait_until(lambda: service.is_stalled.is_set() or interrupted.poll(), timeout_s=200, what="1,290 calls")
            wait_until(lambda: len(list(stored_answers(str(tmp_path / "answers/v1")))) >= 1290, what="their answers")
            interrupted.send_signal(signal.SIGINT)
        assert service.is_stalled.is_set() and interrupted.returncode
        service.is_released.set()

        assert run() == [(id, id % 7) for id in range(2000) if id not in service.failing]

        calls_before = len(service.paid)
        service.failing = set()
        add_texts(range(2000, 2100))
        assert run() == [(id, id % 7) for id in range(2100)]
    finally:
        service.shutdown()
        service.server_close()
    assert len(service.paid) - calls_before == 120
    assert len(service.paid) <= 2100 + 4 * os.cpu_count(), "only the calls in flight are repeated"


def test_index_follows_its_documents(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run() -> tuple[int, list[tuple[Any, ...]]]:
        names: dict[str, Any] = {"__name__": "documentation"}
        exec(program, names)
        return names["result"].report.cache_calls, delta_rows(tmp_path / "lake/index", "text", "vector")

    monkeypatch.chdir(tmp_path)
    program = block("index-of-chunks.md", "python").replace("examples/data/rhymes/", "documents/")
    program = program.replace("index.write_delta(", "result = index.write_delta(")
    program = program.replace('mode="overwrite"', 'mode="overwrite", inline=True')
    Path("documents").mkdir()
    Path("documents/a").write_text("tea\n\ntea for two")
    Path("documents/b").write_text("cake")
    assert run() == (3, [("cake", [4, 0]), ("tea", [3, 0]), ("tea for two", [11, 2])])

    Path("documents/a").write_text("milk\n\ntea for two")
    Path("documents/b").unlink()
    Path("documents/c").write_text("tea")
    assert run() == (1, [("milk", [4, 0]), ("tea", [3, 0]), ("tea for two", [11, 2])])


def test_warehouse(tmp_path: Path) -> None:
    pytest.importorskip("duckdb")
    read(RECIPES / "warehouse.md", tmp_path)


def test_web_logs_load_once_over_six_nights_with_a_kill(tmp_path: Path) -> None:
    read(RECIPES / "web-logs.md", tmp_path)
    shutil.rmtree(tmp_path / "lake")
    (tmp_path / "nginx").mkdir()
    log = tmp_path / "nginx/access.log"
    pages = [f"/{number:04}" for number in range(6_000)]
    line = '192.0.2.7 - - [14/Dec/2026:08:00:01 +0000] "GET {} HTTP/1.1" 200 5120 "-" "curl/8"\n'

    # An inline run is one process, so the failpoint kills the whole load.
    program = block("web-logs.md", "python").replace('mode="append"', 'mode="append", inline=True')
    (tmp_path / "load_logs.py").write_text(program)
    command = [*FORKED_PYTHON, "import runpy; runpy.run_path('load_logs.py', run_name='__main__')", "nginx"]
    for night in range(6):
        log.write_text("".join(map(line.format, pages[night::6])))
        rotate(log, night, ["compress", "delaycompress", "notifempty", "create"])
        log.write_text(line.format("/live"))
        failpoints = "table.publish.before=kill" if night == 3 else ""
        environment = os.environ | {"JOBRUNNER_FAILPOINTS": failpoints}
        load = subprocess.run(command, cwd=tmp_path, env=environment, check=False)
        assert load.returncode == (-signal.SIGKILL if failpoints else 0)

    assert delta_rows(tmp_path / "lake/requests", "page") == [(page,) for page in pages]
