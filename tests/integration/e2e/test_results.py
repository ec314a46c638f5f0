"""Results as users first see them: printed by `run`, or read by other tools from independently written parts."""

import json
import os
import subprocess
import sys
import urllib.error
import urllib.request
from decimal import Decimal
from pathlib import Path

import pyarrow.parquet
import pytest

from jobrunner import Job, open_output
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES

RUN = [str(Path(sys.executable).with_name("jobrunner")), "run"]


def prices(line: str) -> list[tuple[int, object]]:
    part, price = line.split()
    return [(int(part), Decimal(price) if "." in price else None)]


@pytest.fixture
def words(tmp_path: Path) -> Path:
    (tmp_path / "job.py").write_text(
        "from jobrunner import Count, Job\ndef words(line):\n    print('seen', line)\n    return line.split()\n"
        "job = Job(map=words, reduce=Count())\n"
    )
    (tmp_path / "in.txt").write_text("b a b\n")
    return tmp_path


def test_run_without_output_prints_result(words: Path) -> None:
    """Stdout contains only pairs, function output goes to stderr once, and no directory is left behind."""
    environment = {**os.environ, "TMPDIR": str(words)}
    command = [*RUN, "job.py", "in.txt", "--masters", "1", "--reducers", "1"]
    done = subprocess.run(command, cwd=words, env=environment, capture_output=True, text=True, check=True)
    assert done.stdout == "a\t1\nb\t2\n"
    assert [line for line in done.stderr.splitlines() if "seen" in line] == ["[map/0/0] seen b a b"]
    assert sorted(path.name for path in words.iterdir() if path.name != "__pycache__") == ["in.txt", "job.py"]


def test_table_parts_share_one_schema(tmp_path: Path) -> None:
    """Readers use the first part's schema, and here one part is empty, one has only None, and two have prices."""
    (tmp_path / "in.txt").write_text("1 none\n2 1.5\n3 1.55\n")
    job = Job(map=prices, reduce=first, output_format="parquet", partition=lambda key, reducers: key)
    with LocalCluster(masters=1, workers=1, settings=LONG_LEASES) as cluster:
        result = cluster.client.submit(
            job, input=tmp_path / "in.txt", output=tmp_path / "out", reducers=4, job_id=None
        ).wait()
    expected = [(1, None), (2, Decimal("1.5")), (3, Decimal("1.55"))]
    table = pyarrow.parquet.read_table(tmp_path / "out")
    assert [tuple(row.values()) for row in table.to_pylist()] == expected == list(open_output(str(tmp_path / "out")))
    assert len({str(pyarrow.parquet.read_schema(part)) for part in (tmp_path / "out").glob("part-*")}) == 1
    assert result.counters["reduce.output_records"] == 3


def first(key: int, values: object) -> list[tuple[int, object]]:
    return [(key, next(iter(values)))]  # type: ignore[call-overload]


def test_run_prints_link_that_signs_in_once_and_read_only(tmp_path: Path) -> None:
    (tmp_path / "in.txt").write_text("a\n")
    (tmp_path / "waits.py").write_text(
        "import time\nfrom jobrunner import Job\njob = Job(map=lambda line: time.sleep(600))\n"
    )
    command = [sys.executable, "-m", "jobrunner", "run", "waits.py", "in.txt"]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())

    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as run:
        assert run.stderr is not None
        try:
            link, submitted = run.stderr.readline(), run.stderr.readline()
            address, _, ticket = link.removeprefix("web UI: ").strip().partition("/#t=")
            login = urllib.request.Request(
                f"{address}/login", json.dumps({"ticket": ticket}).encode(), {"Content-Type": "application/json"}
            )

            with pytest.raises(urllib.error.HTTPError, match="401"):
                opener.open(f"{address}/api/v1/jobs")
            identity = json.load(opener.open(login))
            assert identity["role"] == "view"
            opener.addheaders = [("jobrunner-session", identity["secret"])]
            assert submitted.split()[1] in opener.open(f"{address}/api/v1/jobs").read().decode()
            with pytest.raises(urllib.error.HTTPError, match=r"40[13]"):
                opener.open(login)
        finally:
            run.terminate()
            run.communicate()
