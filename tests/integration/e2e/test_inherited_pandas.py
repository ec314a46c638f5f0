"""Later jobs on a worker inherit pandas, unless they need their own import, and no other library.

Each scenario is a program with a standing cluster, whose worker outlives every change that the program makes.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.clusters.crash_cluster import LONG_LEASES
from tests.support.wheels import write_wheel

pytest.importorskip("pandas")

# Like pandas, this library reads its configuration when it is imported.
TARIFF = "from pathlib import Path; CENTS = int(Path(__file__).with_name('cents.txt').read_text())"

CONFIGURING = """
import os
os.environ["PANDAS_FUTURE_INFER_STRING"] = "0"
import pandas

def infers_strings(_):
    return pandas.get_option("future.infer_string")
"""

PROGRAM = """
import os, sys
from pathlib import Path
import jobrunner as jr
from jobrunner.testing import LocalCluster

SITE = Path(__file__).with_name("site-packages")

def run(function, **options):
    job = jr.from_items([1, 2]).map(function)
    (answer,) = set(job.collect(cluster="cluster", mappers=2, **options))
    return answer

def inherits(_):
    is_inherited = "pandas" in sys.modules
    import pyarrow
    pyarrow.chunked_array([[1]]).to_numpy()  # Imports pandas.
    return is_inherited

def infers_strings(_):
    import pandas
    return pandas.get_option("future.infer_string")

def with_computed_variable(item):
    os.environ["pandas_future_infer_string".upper()] = "0"
    return infers_strings(item)

def cents(item):
    import tariff
    return inherits(item), tariff.CENTS

def own_dateutil(_):
    import dateutil
    return dateutil.OWNER

def other_libraries():
    for price in (1, 2, 3):
        (SITE / "cents.txt").write_text(str(price))
        assert run(cents) == (price > 1, price)

def variables():
    default = run(infers_strings)
    assert run(with_computed_variable) is False
    assert run(infers_strings) is default

def top_level():
    run(inherits)
    import configuring
    assert run(configuring.infers_strings) is False
    assert run(inherits)

def own_module():
    run(inherits)
    Path("dateutil.py").write_text("OWNER = 'job'")
    assert run(own_dateutil) == "job"

def installation():
    assert [run(inherits), run(inherits)] == [False, True]
    (SITE / "tariff-2.dist-info").mkdir()
    assert [run(inherits), run(inherits)] == [False, True]

def requirements():
    run(inherits)
    assert not run(inherits, requirements=list(map(str, Path().glob("*.whl"))))
    assert run(inherits)

def pandas_server(_):
    job_server = Path(f"/proc/{os.getppid()}/stat").read_text()
    return int(job_server.rpartition(")")[2].split()[1])

def killed_server():
    run(inherits)
    os.kill(run(pandas_server), 9)
    run(inherits)
    assert run(inherits)

if __name__ == "__main__":
    with LocalCluster(directory="cluster", masters=1, workers=1, slots=1, settings={settings}):
        globals()[sys.argv[1]]()
"""

SCENARIOS = ("other_libraries", "variables", "top_level", "own_module", "installation", "requirements", "killed_server")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks a job's processes")
@pytest.mark.ci_cases("other_libraries", "variables")
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_tasks_see_what_their_own_import_would_give(scenario: str, tmp_path: Path) -> None:
    site = tmp_path / "site-packages"
    site.mkdir()
    (site / "tariff.py").write_text(TARIFF)
    (tmp_path / "configuring.py").write_text(CONFIGURING)
    write_wheel(tmp_path, "empty", "1.0", {"empty.py": ""})
    (tmp_path / "program.py").write_text(PROGRAM.replace("{settings}", repr(dict(LONG_LEASES))))

    environment = os.environ | {"PYTHONPATH": str(site), "XDG_CACHE_HOME": str(tmp_path / "cache")}
    subprocess.run([sys.executable, "program.py", scenario], cwd=tmp_path, env=environment, check=True, timeout=300)


NEW_NUMPY = """
from pathlib import Path
import jobrunner as jr
from jobrunner.testing import LocalCluster

def mark(_):
    import numpy
    return getattr(numpy, "MARK", "old")

if __name__ == "__main__":
    with LocalCluster(directory="cluster", masters=1, workers=1, slots=1, settings={settings}):
        marks = jr.from_items([1]).map(mark)
        assert marks.collect(cluster="cluster") == ["old"]
        module = Path("site-packages/numpy/__init__.py")
        text = module.read_text()
        module.unlink()
        module.write_text(text + "MARK = 'new'")
        assert marks.collect(cluster="cluster") == ["new"]
"""


@pytest.mark.extended
@pytest.mark.fresh_interpreters
def test_job_gets_the_numpy_that_was_installed_after_its_worker_started(tmp_path: Path) -> None:
    installed = Path(pytest.importorskip("numpy").__file__).parent
    site = tmp_path / "site-packages"
    (site / "numpy").mkdir(parents=True)
    (site / "numpy.libs").symlink_to(installed.with_name("numpy.libs"))
    for entry in installed.iterdir():
        if entry.name != "__pycache__":
            (site / "numpy" / entry.name).symlink_to(entry)
    (tmp_path / "program.py").write_text(NEW_NUMPY.replace("{settings}", repr(dict(LONG_LEASES))))

    environment = os.environ | {"PYTHONPATH": str(site)}
    subprocess.run([sys.executable, "program.py"], cwd=tmp_path, env=environment, check=True, timeout=300)
