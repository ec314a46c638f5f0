"""Scripts as people write them for a GPU, with a stand-in for CUDA."""

import os
import subprocess
import sys
from textwrap import dedent

import pytest

import jobrunner as jr
from jobrunner import open_output
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES

# Like the real driver, it reads the variable once, starts a thread, refuses to work in a fork, and stays broken.
CUDA = """
import os, threading, time

started = {}

def start():
    if not started:
        started.update(pid=os.getpid(), devices=os.environ.get("CUDA_VISIBLE_DEVICES"))
        threading.Thread(target=time.sleep, args=(600,), daemon=True).start()
        with open(os.path.join(os.path.dirname(__file__), "pids"), "a") as file:
            print(os.getpid(), file=file)
    if started["pid"] != os.getpid():
        raise RuntimeError("Cannot re-initialize CUDA in forked subprocess")
    return started["devices"]

def is_available():
    return start() != ""

def look_up(indexes):
    start()
    if started.get("is_broken") or min(indexes) < 0:
        started["is_broken"] = True
        raise RuntimeError("CUDA error: device-side assert triggered")
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("gpu") / "site-packages"
    directory.mkdir()
    (directory / "cuda.py").write_text(CUDA)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
        patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        yield directory


@pytest.fixture(scope="module")
def cluster(site):
    settings = LONG_LEASES | {"worker.gpus": "3"}
    with LocalCluster(masters=1, workers=1, slots=2, directory=site.parent / "cluster", settings=settings) as made:
        yield made


@pytest.fixture
def python(site, cluster, tmp_path):
    """Run a script whose `main` is under a main guard, and return its process."""

    def run(top, main, **variables):
        header = f"import os, cuda, jobrunner as jr\nCLUSTER = {str(cluster.directory)!r}\n"
        (tmp_path / "script.py").write_text(f"{header}{dedent(top)}\nif __name__ == '__main__':\n    {main}\n")
        command = [sys.executable, "script.py"]
        environment = os.environ | variables | {"XDG_CACHE_HOME": str(tmp_path / "cache")}
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done

    return run


def print_results(expression, options="cluster=CLUSTER", step=""):
    return f"print(*set(jr.from_items(range(3)).map(lambda _: {expression}, gpus=1, {step}).collect({options})))"


@pytest.mark.ci_cases("*start()-*-", "*-env*", "*timeout*")
@pytest.mark.parametrize(
    ("top", "options", "step"),
    [
        ("os.environ['CUDA_VISIBLE_DEVICES'] = '0'", "cluster=CLUSTER", ""),
        ("os.environ['CUDA_VISIBLE_DEVICES'] = '0'; cuda.start()", "cluster=CLUSTER", ""),
        ("os.environ['CUDA_VISIBLE_DEVICES'] = '0'; cuda.start()", "cluster=CLUSTER", "timeout=60"),
        ("cuda.start()", "env={'CUDA_VISIBLE_DEVICES': '0,1'}, cluster=CLUSTER", ""),
        ("", "env={'CUDA_VISIBLE_DEVICES': None}, cluster=CLUSTER", ""),
    ],
)
def test_task_keeps_its_gpu(python, top, options, step):
    assert python(top, print_results("cuda.start()", options, step)).stdout == "3\n"


def test_function_cannot_choose_another_gpu(python):
    done = python("", print_results("os.environ.update(CUDA_VISIBLE_DEVICES='0') or cuda.start()"))
    assert done.stdout == "3\n"
    assert "keeps the GPUs that it was given" in done.stderr


@pytest.mark.parametrize("seed", [{}, {"PYTHONHASHSEED": "0"}])
def test_program_that_has_started_cuda_is_not_forked(python, seed):
    job = print_results("hash('a') * 0 or cuda.start()", "masters=1, slots=1, settings={'worker.gpus': '3'}")
    assert python("", f"cuda.start(); {job}", **seed).stdout == "3\n"


def test_only_the_task_and_the_program_hold_a_model_that_the_import_loads(python, site):
    (site / "pids").write_text("")
    top = f"""
        from jobrunner.testing.local import wait_until
        cuda.start()

        def holders():
            with open({str(site / "pids")!r}) as file:
                return sum(os.path.exists(f"/proc/{{pid}}") for pid in file.read().split())
    """
    job = print_results("wait_until(lambda: holders() == 2, what='the fork server to exit') or holders()")
    assert python(top, job).stdout == "2\n"


def test_device_is_that_of_the_worker_if_the_submitter_has_no_gpu(python):
    top = "DEVICE = 'cuda' if cuda.is_available() else 'cpu'\nRESULTS_ON = 'cpu'"
    without_request = "print(*jr.from_items([0]).map(lambda _: DEVICE).collect(cluster=CLUSTER))"
    main = f"{print_results('(DEVICE, RESULTS_ON)')}; {without_request}"
    assert python(top, main, CUDA_VISIBLE_DEVICES="").stdout == "('cuda', 'cpu')\ncpu\n"


def test_device_that_no_import_chooses_is_named(python):
    done = python("", f"device = 'cpu'; {print_results('device')}")
    assert "its variable 'device' is 'cpu'" in done.stderr


MODEL = """
    class Model:
        def setup_slot(self):
            cuda.look_up([0])

        def __call__(self, batch):
            cuda.look_up(batch["id"])
            return batch

    rows = jr.from_items([{"id": -id if id in (5, 6, 30) else id} for id in range(40)])
"""


@pytest.mark.ci_cases("*Model*")
@pytest.mark.parametrize(
    "step",
    [
        "map_batches(Model, 8, batch_format='numpy', gpus=1, on_error='keep')",
        "map(lambda row: cuda.look_up([row['id']]) or row, gpus=1, on_error='keep')",
        "map(lambda row: cuda.look_up([row['id']]) or row, gpus=1, on_error='keep', concurrency=4)",
    ],
)
def test_row_that_breaks_cuda_costs_only_itself(python, tmp_path, step):
    python(MODEL, f"rows.{step}.write_json('out', cluster=CLUSTER, mappers=2, max_error_rate=0.5)")

    assert sorted(row["id"] for row in open_output(tmp_path / "out")) == sorted(set(range(40)) - {5, 6, 30})
    reasons = [bad["reason"] for bad in open_output(tmp_path / "out", name="bad_records")]
    assert len(reasons) == 3
    assert all("broke its CUDA context with RuntimeError: CUDA error: device-side assert" in text for text in reasons)


def test_machine_without_a_gpu_is_told_how_to_pretend():
    rows = jr.from_items([1, 2]).map(str, gpus=1)

    with pytest.raises(jr.SpecError, match=r"worker\.gpus=0"):
        rows.collect(settings={"worker.gpus": "none"})
    assert rows.collect(settings={"worker.gpus": "0"}) == ["1", "2"]
