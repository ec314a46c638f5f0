"""Clusters for one job, started from a Ray program or under `ray job submit`."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

import pytest

from jobrunner import open_output
from jobrunner.cluster.directory import free_ports
from jobrunner.testing.local import wait_until
from tests.integration.ray.nodes import COMMAND_S, Nodes, command, create_token, gone
from tests.support.docs.documentation import ROOT, blocks

DRIVER = Path(__file__).with_name("driver.py")
EXPECTED = [("seen", "shipped hello")]


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory with the input, of which the last task waits for the file `go`, and a working directory."""
    for name in ("in", "work"):
        (tmp_path / name).mkdir()
    for number, gate in enumerate((" ", " ", "go")):
        (tmp_path / "in" / str(number)).write_text(f"{gate}\n")
    (tmp_path / "work/shipped.txt").write_text("shipped")
    shutil.copy(DRIVER, tmp_path / "work")
    monkeypatch.setenv("PYTHONPATH", str(DRIVER.parents[3]))
    return tmp_path


def driver(home: Path, **options: object) -> list[str]:
    return [sys.executable, "driver.py", str(home), json.dumps(options)]


def waiting_task(home: Path, has_failed: Callable[[], bool]) -> list[int]:
    """Wait until the last map task has started, and return its pid."""
    wait_until(lambda: list(home.glob("started/2-*")) or has_failed(), timeout_s=COMMAND_S, what="the last map task")
    assert not has_failed()
    return [int(path.name[2:]) for path in home.glob("started/2-*")]


def saved_tasks(home: Path) -> int:
    """Count the finished tasks in the journals of the checkpoint."""
    return sum(path.read_text().count('"MapResult"') for path in home.glob("checkpoint/**/*.jsonl"))


def processes_of(home: Path) -> list[int]:
    """Return the pids of the daemons of the job's cluster."""
    found = subprocess.run(["ps", "-eww", "-o", "pid=,args="], capture_output=True, text=True, check=True).stdout
    return [int(line.split()[0]) for line in found.splitlines() if f"{home}/nodes/" in line]


def is_clean(home: Path) -> bool:
    try:
        return not [*home.glob("nodes/*/*"), *home.glob(".out*")]
    except FileNotFoundError:
        # A directory was deleted during the search.
        return False


def wait_until_clean(home: Path, pids: list[int]) -> None:
    wait_until(gone(pids), what="the end of the daemons")
    wait_until(lambda: is_clean(home), timeout_s=90, what="the cleanup")
    assert not processes_of(home) and not (home / "out").exists()


@pytest.mark.timeout(600)
def test_cluster_ends_with_its_driver_and_tasks_get_its_runtime_env(nodes: Nodes, home: Path) -> None:
    init = {"address": nodes.address, "runtime_env": {"working_dir": ".", "env_vars": {"GREETING": "hello"}}}
    words = driver(home, init=init, masters=1, workers=1, slots=1)
    with subprocess.Popen(words, cwd=home / "work") as killed:
        try:
            pids = waiting_task(home, lambda: killed.poll() is not None) + processes_of(home)
            assert len(pids) >= 2 and list(home.glob(".out*"))
        finally:
            killed.kill()
    wait_until_clean(home, pids)
    assert next(home.glob("started/0-*")).read_text() == "shipped hello"


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_new_cluster_resumes_from_the_checkpoint_of_a_killed_driver(nodes: Nodes, home: Path) -> None:
    options = {"init": {"address": nodes.address}, "masters": 1, "workers": 1, "checkpoint": str(home / "kept")}
    with subprocess.Popen(driver(home, slots=1, **options), cwd=home / "work") as killed:
        try:
            pids = waiting_task(home, lambda: killed.poll() is not None) + processes_of(home)
        finally:
            killed.kill()
    wait_until_clean(home, pids)
    shutil.rmtree(home / "started")
    (home / "go").touch()
    subprocess.run(driver(home, slots=1, resume=True, **options), cwd=home / "work", check=True, timeout=COMMAND_S)
    assert [path.name[0] for path in home.glob("started/*")] == ["2"]
    assert len(list(open_output(home / "out"))) == 1


@pytest.mark.timeout(600)
@pytest.mark.parametrize("is_long_running", [False, True])
@pytest.mark.extended
def test_new_ray_does_not_copy_the_project_under_uv_run(is_long_running: bool, home: Path) -> None:
    pytest.importorskip("ray")
    (home / "work/.env").write_text("GREETING=hello")
    uv_run = [sys.executable, "-m", "uv", "run", "--no-project", "--python", sys.executable]
    jobrunner = [*uv_run, "python", "-m", "jobrunner"]
    words = ["run", str(ROOT / "examples/wordcount.py"), "shipped.txt", "--output", "counts"]
    if is_long_running:
        words = ["cluster", "up"]
    with tempfile.TemporaryDirectory(dir="/tmp", prefix="jr-", ignore_cleanup_errors=True) as root:  # Holds sockets.
        env = os.environ | {"TMPDIR": root, "JOBRUNNER_RAY__DIRECTORY": str(home / "nodes")}
        env.pop("RAY_ADDRESS", None)
        run = partial(subprocess.run, cwd=home / "work", env=env, check=True, timeout=COMMAND_S)
        try:
            run([*jobrunner, *words, "--ray", "--masters", "1", "--workers", "1", "--slots", "1"])
            assert Path(root, "ray").is_dir()
            assert not list(Path(root).rglob(".env"))
        finally:
            if is_long_running:
                run([*jobrunner, "cluster", "down"])


@pytest.mark.extended
def test_local_ray_of_another_version_is_reported(nodes: Nodes, home: Path) -> None:
    program = "import ray, jobrunner; ray.__version__ = '2.0.1'; jobrunner.from_items([1]).count(ray=True)"
    env = os.environ | {"RAY_ADDRESS": nodes.address}
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=home,
        env=env,
        capture_output=True,
        text=True,
        timeout=COMMAND_S,
        check=False,
    )
    assert done.returncode == 1
    assert f"Ray: {version('ray')}" in done.stderr and "Ray: 2.0.1" in done.stderr


PIPELINE = """
import sys
from dataclasses import dataclass

import ray

import jobrunner as jr


@dataclass
class Square:
    number: int
    square: int


if __name__ == "__main__":
    ray.init(address=sys.argv[1])
    settings = {"ray.directory": f"{sys.argv[2]}/nodes/{{node}}", "cluster.start_timeout_ms": 120_000}
    options = {"ray": True, "masters": 1, "workers": 1, "slots": 1, "settings": settings}
    squares = jr.from_items(range(4)).map(lambda n: Square(n, n * n)).sort("square", descending=True)
    assert squares.materialize(**options).take(2, **options) == [Square(3, 9), Square(2, 4)]
    squares.join(jr.from_items([{"number": 2}]), on="number").write_parquet(f"{sys.argv[2]}/out", **options)
"""


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_dataset_returns_and_writes_records_on_the_ray_of_its_program(nodes: Nodes, home: Path) -> None:
    (home / "work/pipeline.py").write_text(PIPELINE)
    words = [sys.executable, "pipeline.py", nodes.address, str(home)]
    subprocess.run(words, cwd=home / "work", check=True, timeout=2 * COMMAND_S)
    assert list(open_output(home / "out")) == [{"number": 2, "square": 4}]
    assert (home / "nodes").is_dir(), "only a cluster on Ray uses this directory"


class SmallRay:
    """A Ray with two CPUs and a job server, which needs packages that the other tests should not have to import."""

    def __init__(self, root: Path) -> None:
        install = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--python", sys.executable, "--target"]
        subprocess.run([*install, str(root / "packages"), f"ray[default]=={version('ray')}", "pip"], check=True)
        create_token()
        port, dashboard, agent = free_ports("127.0.0.1", 3)
        self.address = f"127.0.0.1:{port}"
        self.env = os.environ | {
            "PYTHONPATH": f"{DRIVER.parents[3]}:{root / 'packages'}",
            "TMPDIR": str(root),
            "RAY_API_SERVER_ADDRESS": f"http://127.0.0.1:{dashboard}",
        }
        self._command = [sys.executable, "-m", "ray.scripts.scripts"]
        ports = [f"--port={port}", f"--dashboard-port={dashboard}", f"--dashboard-agent-listen-port={agent}"]
        sizes = ["--num-cpus=2", f"--object-store-memory={80 << 20}"]
        start = [*self._command, "start", "--head", "--block", "--disable-usage-stats", *ports, *sizes]
        self.head = subprocess.Popen(start, env=self.env, start_new_session=True)
        self._started = root / "ray/ray_current_cluster"

    def wait(self) -> None:
        wait_until(
            lambda: self._started.exists() or self.head.poll() is not None, timeout_s=COMMAND_S, what="the start of Ray"
        )

    def job(self, *words: str, status: int = 0) -> str:
        found = subprocess.run(
            [*self._command, "job", *words], env=self.env, text=True, timeout=COMMAND_S, check=False,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
        assert found.returncode == status, found.stdout
        return found.stdout

    def submit(self, home: Path, *words: str, status: int = 0, **options: object) -> str:
        env = ["--working-dir", str(home / "work"), "--runtime-env-json", '{"env_vars": {"GREETING": "hello"}}']
        return self.job("submit", *env, *words, "--", *driver(home, **options), status=status)


@pytest.fixture(scope="module")
def small() -> Iterator[SmallRay]:
    pytest.importorskip("ray")
    with tempfile.TemporaryDirectory(dir="/tmp", prefix="jr-", ignore_cleanup_errors=True) as root:  # Holds sockets.
        ray = SmallRay(Path(root))
        try:
            ray.wait()
            yield ray
        finally:
            ray.head.terminate()
            ray.head.wait(COMMAND_S)


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_submitted_job_fits_two_cpus_ends_when_stopped_and_resumes(small: SmallRay, home: Path) -> None:
    assert "Ray's temporary copy" in small.submit(home, output="relative", status=1)
    (home / "exited").unlink()
    small.submit(home, "--submission-id", "stopped", "--no-wait", checkpoint=str(home / "checkpoint"))
    pids = waiting_task(home, (home / "exited").exists) + processes_of(home)
    wait_until(lambda: saved_tasks(home) >= 2, what="the checkpoint of the other map tasks")
    small.job("stop", "stopped")
    wait_until_clean(home, pids)
    (home / "go").touch()
    small.submit(home, checkpoint=str(home / "checkpoint"), resume=True)
    assert sorted(path.name[0] for path in home.glob("started/*")) == ["0", "1", "2", "2"]
    assert sorted(open_output(home / "out")) == EXPECTED
    assert len(list((home / "out").glob("part-*"))) == 2, "one reduce task for each CPU"


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_documented_program_gets_its_pip_packages_and_ray_data_reads_the_output(small: SmallRay, home: Path) -> None:
    assert find_spec("unidecode") is None
    [program] = [text for language, text in blocks(ROOT / "docs/reference/ray.md") if language == "py"]
    (home / "program.py").write_text(program.replace("/data/", f"{home}/"))
    (home / "books").write_text("été ete hiver\n")
    env = {name: value for name, value in small.env.items() if name != "SSL_CERT_FILE"}  # See tests/conftest.py.
    env |= {"RAY_ADDRESS": small.address, "JOBRUNNER_CLUSTER__START_TIMEOUT_MS": "240000"}
    found = subprocess.run(
        [sys.executable, "program.py"], cwd=home, env=env, stdout=subprocess.PIPE, text=True, timeout=600, check=True
    )
    assert "{'key': 'ete', 'value': 2}" in found.stdout and "{'key': 'hiver', 'value': 1}" in found.stdout


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_long_running_cluster_fits_two_cpus(small: SmallRay, home: Path) -> None:
    where, env = ["--dir", str(home / "cluster")], {name: small.env[name] for name in ("PYTHONPATH", "TMPDIR")}
    try:
        command("cluster", "up", "--ray", small.address, "--set", f"ray.directory={home}/nodes", *where, env=env)
    finally:
        command("cluster", "down", *where, env=env)


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_program_with_its_own_ray_can_name_another(small: SmallRay, home: Path) -> None:
    init = {"address": "local", "num_cpus": 1, "include_dashboard": False, "object_store_memory": 80 << 20}
    (home / "go").touch()
    words = driver(home, init=init, ray=small.address, masters=1)
    subprocess.run(words, cwd=home / "work", env=small.env, timeout=COMMAND_S, check=True)
    assert len(list((home / "out").glob("part-*"))) == 2, "the program's own Ray has only one CPU"
    assert not processes_of(home) and not list(home.glob("nodes/*/*"))


CACHED = """
import sys

import ray

import jobrunner as jr

if __name__ == "__main__":
    ray.init(address=sys.argv[1])
    settings = {"ray.directory": sys.argv[2] + "/nodes/{node}", "cluster.start_timeout_ms": 120_000}
    for count in (5, 8):
        rows = jr.from_items(range(count)).map(lambda number: {"n": -number}, cache="answers")
        result = rows.write_json("out", mode="overwrite", ray=True, masters=1, workers=2, slots=1, settings=settings)
        print(result.report.cache_calls)
"""


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_cache_outlives_the_clusters_of_its_jobs(nodes: Nodes, home: Path) -> None:
    (home / "cached.py").write_text(CACHED)
    words = [sys.executable, "cached.py", nodes.address, str(home)]
    assert subprocess.run(words, cwd=home, stdout=subprocess.PIPE, text=True, check=True).stdout.split()[-2:] == [
        "5",
        "3",
    ]
