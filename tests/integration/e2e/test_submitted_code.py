"""Workers run the submitted code without access to the directory that it came from."""

import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import cloudpickle
import pytest

from jobrunner import JobHandle, TaskError, open_output
from jobrunner.engine.shipping.loading.environment import run_uv
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES
from tests.support.wheels import write_wheel


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    home = tmp_path_factory.mktemp("code")
    monkeypatch = pytest.MonkeyPatch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(home / "cache"))
    with LocalCluster(
        masters=1, workers=1, directory=home / "cluster", settings=LONG_LEASES | {"attempt.failures_max": 1}
    ) as made:
        yield made
    monkeypatch.undo()


class Project:
    """A directory with a job file and its dependencies, which is deleted before a worker starts the job."""

    def __init__(self, cluster: LocalCluster, home: Path) -> None:
        self.cluster, self.home = cluster, home
        self.directory = home / "project"
        self.directory.mkdir()
        (home / "in.txt").write_text("a\n")

    def write(self, name: str, text: str) -> None:
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def run(self, job: str, *words: str) -> list[str]:
        """Run a job and return its output lines."""
        return list(self.submit(job, *words).wait(240).results())

    def submit(self, job: str, *words: str) -> JobHandle:
        """Submit a job, delete its directory, then let the worker start."""
        self.write("job.py", job)
        client = self.cluster.client
        client.drain_worker(0)
        argv = [sys.executable, "-m", "jobrunner", "submit", "--dir", str(self.cluster.directory), "job.py"]
        argv += ["../in.txt", "--output", "../out", *words]
        done = subprocess.run(argv, cwd=self.directory, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, done.stderr
        shutil.rmtree(self.directory)
        client.drain_worker(0, on=False)
        return client.job(done.stdout.strip())


@pytest.fixture
def project(cluster: LocalCluster, tmp_path: Path) -> Project:
    return Project(cluster, tmp_path)


def test_sibling_modules_and_subpackages_ship_with_job(project: Project) -> None:
    """This includes function-level imports and their dependencies, which the submitter has not loaded."""
    project.write("cleaning.py", "def clean(text): return text.upper()")
    project.write("shop/late.py", "from .deep import NAME")
    project.write("shop/deep.py", "from pathlib import Path\nNAME = Path(__file__).name")
    job = (
        "import cleaning\nfrom jobrunner import Job, Sum\n"
        "def words(line):\n    from shop import late\n    return [(cleaning.clean(line), 1), (late.NAME, 2)]\n"
        "job = Job(map=words, reduce=Sum())\n"
    )
    assert sorted(project.run(job)) == ["A\t1", "deep.py\t2"]


def test_side_files_are_beside_a_job_file_and_its_modules(project: Project) -> None:
    project.write("stop.txt", "the")
    project.write("data/names.txt", "ann")
    project.write("lookup.py", "from pathlib import Path\nNAMES = str(Path(__file__).parent / 'data/names.txt')")
    job = (
        "import lookup\nfrom pathlib import Path\nfrom jobrunner import Job\n"
        "HERE = Path(__file__).resolve().parent\nAT_IMPORT = (HERE / 'stop.txt').read_text()\n"
        "def words(line):\n"
        "    paths = [Path(__file__).resolve().with_name('stop.txt'), HERE / 'stop.txt', Path(lookup.NAMES)]\n"
        "    yield AT_IMPORT, ' '.join(path.read_text() for path in paths)\n"
        "job = Job(map=words, files=['stop.txt', 'data'])\n"
    )
    assert project.run(job) == ["the\tthe the ann"]


def test_file_that_would_be_lost_with_the_copy_of_a_directory_is_refused(project):
    project.write("stop.txt", "the")
    job = (
        "from pathlib import Path\nfrom jobrunner import Job\n"
        "job = Job(map=lambda line: [(line, Path(__file__).with_name('note').write_text(line))], files=['stop.txt'])\n"
    )
    with pytest.raises(TaskError, match="PermissionError"):
        project.run(job)


PRICES = """
import os, sys
from pathlib import Path
import jobrunner as jr

HERE = Path(__file__).parent
PID_FILE = HERE / "pid"

def price(line):
    PID_FILE.write_text(str(os.getpid()))
    # The user edits the original while the job runs.
    (PID_FILE.parent / "rate.txt").write_text("999")
    yield line, 2 * int((HERE / "rate.txt").read_text()) + int((HERE / "FEE.TXT".lower()).read_text())

def fail(key, prices):
    # Finished work is kept only after a failure.
    raise ValueError(f"price={sum(prices)}")

def main():
    job = jr.Job(map=price, reduce=fail, files=["rate.txt"])
    job.run(input="../in.txt", output="../out", cluster=sys.argv[1], resume=True)
"""


@pytest.mark.parametrize(
    "start", ["main()", pytest.param("if __name__ == '__main__': main()", marks=pytest.mark.extended)]
)
def test_script_reads_its_side_file_as_submitted_and_resumes(project: Project, start: str) -> None:
    """The neighbours of the side file stay the original ones, and so does a global path to a new file."""
    project.write("prices.py", PRICES + start)
    command = [sys.executable, "prices.py", str(project.cluster.directory)]

    def run(*, rate: int, fee: int) -> tuple[int, bool]:
        """Return the price, and whether the function was called."""
        project.write("rate.txt", str(rate))
        project.write("fee.txt", str(fee))
        (pid_file := project.directory / "pid").unlink(missing_ok=True)
        done = subprocess.run(command, cwd=project.directory, capture_output=True, text=True, timeout=60, check=False)
        prices = re.findall(r"price=(\d+)", done.stderr)
        assert prices, done.stderr
        return int(prices[0]), pid_file.exists()

    assert run(rate=10, fee=1) == (21, True)
    assert run(rate=10, fee=1) == (21, False)
    assert run(rate=20, fee=1) == (41, True)
    assert run(rate=20, fee=5) == (45, True)


def test_files_and_archives_are_available_to_tasks(project: Project) -> None:
    """They are accessible by name, as on Hadoop, and through task().file(). Other relative paths keep working."""
    project.write("stop.txt", "the")
    project.write("data/names.txt", "ann")
    project.write("models/one.txt", "1")
    shutil.make_archive(str(project.directory / "packed"), "gztar", project.directory / "models")
    job = (
        "import os\nfrom jobrunner import Job, task\n"
        "def read(path):\n    with open(path) as file: return file.read()\n"
        "def words(line):\n"
        "    yield 1, read('stop.txt') + read(task().file('stop.txt'))\n"
        "    yield 2, read('people/names.txt') + read(task().file('people') + '/names.txt')\n"
        "    yield 3, read('packed.tar.gz/one.txt') + read(task().file('packed.tar.gz/one.txt'))\n"
        "    yield 4, os.path.exists('cluster.toml')\n"
        "job = Job(map=words, files=['stop.txt'])\n"
    )
    lines = project.run(job, "--file", "data#people", "--archive", "packed.tar.gz")
    assert lines == ["1\tthethe", "2\tannann", "3\t11", "4\ttrue"]


PYPROJECT = """
[project]
name = "etl"
version = "1"
requires-python = ">=3.11"
dependencies = ["common", "cloudpickle"]
[tool.uv]
package = true
workspace.members = ["common"]
sources.common.workspace = true
sources.cloudpickle.path = "cloudpickle-3.99-py3-none-any.whl"
"""
WORKSPACE_JOB = """
import threading
from importlib.resources import files
import cloudpickle, common, etl
from jobrunner import Job

if {has_thread}:  # Slots must then import the modules themselves.
    threading.Thread(target=threading.Event().wait, daemon=True).start()

def words(line):
    yield cloudpickle.MARK, etl.TAX.read_text() + open(etl.NAME).read() + (files("common.sql") / "a.sql").read_text()

job = Job(map=words)
"""


@pytest.mark.parametrize("lock", ["uv.lock", pytest.param("pylock.toml", marks=pytest.mark.extended), "export.txt"])
@pytest.mark.ci_cases("uv.lock")
def test_workspace_runs_with_its_lock_and_data(project: Project, lock: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lock replaces a library that the worker has already imported."""
    sources = {f"cloudpickle/{file.name}": file.read_text() for file in Path(cloudpickle.__file__).parent.glob("*.py")}
    sources["cloudpickle/__init__.py"] += f"MARK = {lock!r}"
    write_wheel(project.directory, "cloudpickle", "3.99", sources)
    project.write("pyproject.toml", PYPROJECT)
    project.write("src/etl/__init__.py", "import pathlib\nTAX = pathlib.Path(__file__).parent / 'tax'\nNAME = str(TAX)")
    project.write("src/etl/tax", "t")
    project.write("common/pyproject.toml", '[project]\nname = "common"\nversion = "1"')
    for name in ("__init__.py", "sql/__init__.py", "sql/a.sql"):
        project.write(f"common/common/{name}", "1")
    command = ["lock"] if lock == "uv.lock" else ["export", "--output-file", lock]
    run_uv([*command, "--offline", "--python", sys.executable], project.directory)
    monkeypatch.setenv("PYTHONPATH", "src:common")
    job = project.submit(WORKSPACE_JOB.format(has_thread=lock == "export.txt"), "--requirements", lock)
    assert list(job.wait(240).results()) == [f"{lock}\ttt1"]
    assert "install" in job.status().phases["map"]


@pytest.mark.extended
def test_path_of_input_inside_a_package_is_kept(project: Project) -> None:
    project.write("etl/in.txt", "a")
    project.write("etl/__init__.py", "import pathlib\nINPUT = str(pathlib.Path(__file__).with_name('in.txt'))")
    project.write("job.py", "import etl, jobrunner\njob = jobrunner.Job(map=lambda line: [(line, etl.INPUT)])")
    command = [sys.executable, "-m", "jobrunner", "run", "job.py", "etl/in.txt", "--output", "out"]
    subprocess.run([*command, "--dir", str(project.cluster.directory)], cwd=project.directory, check=True)
    assert list(open_output(project.directory / "out")) == [("a", str(project.directory / "etl/in.txt"))]


def test_constraints_and_links_are_relative_to_their_file(project: Project) -> None:
    project.write("deps/all.txt", "--no-index\n--find-links wheels\n-c pins/old.txt\nrates")
    project.write("deps/pins/old.txt", "rates<2")
    project.write("deps/wheels/README", "")
    for version in "12":
        write_wheel(project.directory / "deps/wheels", "rates", version, {"rates.py": f"VAT = {version}"})
    job = (
        "import jobrunner\ndef rate(line):\n    import rates\n    yield line, rates.VAT\njob = jobrunner.Job(map=rate)"
    )
    assert project.run(job, "--requirements", "deps/all.txt") == ["a\t1"]


def test_copy_is_read_only_and_keys_keep_their_paths(project: Project) -> None:
    project.write("pets/__init__.py", "LABELS = {__path__[0] + '/cat.png': 'cat'}")
    project.write("pets/cat.png", "")
    job = (
        "import pathlib, jobrunner, pets\n"
        "def label(line):\n"
        "    writable = [path for path in pathlib.Path(pets.__file__).parents[:2] if path.stat().st_mode & 0o222]\n"
        "    yield pets.LABELS.get(jobrunner.param('path')), len(writable)\n"
        "job = jobrunner.Job(map=label)"
    )
    assert project.run(job, "--param", f"path={project.directory}/pets/cat.png") == ["cat\t0"]


@pytest.mark.extended
def test_paths_in_items_match_those_in_globals(project: Project) -> None:
    project.write("pets/__init__.py", "IMAGES = [__path__[0] + '/cat.png']")
    project.write("pets/cat.png", "")
    program = (
        "import pets, jobrunner as jr\n"
        "counts = jr.from_items(pets.IMAGES).map(lambda path: pets.IMAGES.count(path))\n"
        f"assert counts.collect(cluster={str(project.cluster.directory)!r}) == [1]"
    )
    subprocess.run([sys.executable, "-c", program], cwd=project.directory, check=True)


@pytest.mark.ci_cases("records")
@pytest.mark.parametrize("function", ["records", "batches"])
def test_paths_in_records_never_miss_those_in_globals(project: Project, function: str) -> None:
    package = "IMAGES = [__path__[0] + '/cat.png']"
    project.write("pets/__init__.py", package)
    project.write("pets/cat.png", "")
    project.write("../in.txt", f"{project.directory}/pets/cat.png")
    job = (
        "import pets, pyarrow, jobrunner\n"
        "def records(path): yield 'known', pets.IMAGES.count(path)\n"
        "@jobrunner.batch\n"
        "def batches(batch):\n"
        "    return pyarrow.table({'key': ['known'], 'value': [pets.IMAGES.count(batch[0][0].as_py())]})\n"
        f"job = jobrunner.Job(map={function})"
    )
    error = project.submit(job).ended(60).error
    assert error is not None and "pets/.jobrunner-skip" in error.message
    project.write("pets/__init__.py", package)
    project.write("pets/.jobrunner-skip", "")
    assert project.run(job) == ["known\t1"]


def test_status_shows_installation_and_kill_ends_it(project: Project) -> None:
    with socket.create_server(("127.0.0.1", 0)) as index:
        index.settimeout(120)
        project.write("slow.txt", f"--index-url http://127.0.0.1:{index.getsockname()[1]}\nslow")
        job = project.submit("from jobrunner import Job\njob = Job(map=str.split)", "--requirements", "slow.txt")
        connection, _ = index.accept()
        assert any("install" in (status.waiting_for or "") for status in job.watch(120))
        job.kill()
        with connection:
            while connection.recv(4096):
                pass


def test_other_version_fails_the_job(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    project.write("libs/pluggy.py", "def split(line): pass")
    project.write("libs/pluggy-99.dist-info/RECORD", "")
    monkeypatch.setenv("PYTHONPATH", "libs")
    error = project.submit("import jobrunner, pluggy\njob = jobrunner.Job(map=pluggy.split)").ended(60).error
    assert error is not None and "pluggy 99" in error.message


def test_missing_package_is_reported_before_first_task(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    """The import is inside a function and might otherwise fail hours into the job."""
    project.write("libs/bought.py", "")
    project.write("libs/bought-1.0.dist-info", "")
    monkeypatch.setenv("PYTHONPATH", "libs")
    job = (
        "from jobrunner import Job\n"
        "def words(line):\n    if line == 'the last one': import bought\n    yield line, 1\n"
        "job = Job(map=words)\n"
    )
    error = project.submit(job).ended(60).error
    assert error is not None and error.message.startswith("ModuleNotFoundError: No module named 'bought'")
    assert "list it in requirements= (--requirements FILE)" in error.message
