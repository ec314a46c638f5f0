"""Benchmark of the web UI against Spark's: the time from click to render in Chromium for a job with many tasks.

    python -m benchmarks.web_ui [--tasks 10000] [--rounds 5] [--spark PYTHON]

PYTHON is an interpreter with PySpark, for Spark's history server, which needs Java. The first round is reported
separately, because it includes the servers' compilation and cache warm-up.
"""

import argparse
import os
import socket
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

from jobrunner.client.remote.client import Client
from tests.integration.browser.conftest import CHROMIUM, running_cluster
from tests.integration.browser.jobs import EMPTY

WAIT_MS = 300_000
SPARK_JOB = """
import sys
from pyspark.sql import SparkSession
conf = {"eventLog.enabled": "true", "eventLog.dir": sys.argv[1], "ui.enabled": "false"}
builder = SparkSession.builder.master("local[2]")
for name, value in conf.items():
    builder = builder.config(f"spark.{name}", value)
spark = builder.getOrCreate()
tasks = int(sys.argv[2])
spark.range(0, tasks, 1, tasks).write.format("noop").mode("overwrite").save()
print(spark.sparkContext.applicationId)
spark.stop()
"""


def seconds_to(page: Page, listed: str, link: str, seen: Callable[[Page], None]) -> float:
    """Return the time from clicking `link` on the page `listed` until `seen` returns."""
    page.goto(listed)
    page.wait_for_load_state("networkidle")
    found = page.locator(f"a[href*='{link}']").first
    found.wait_for()
    began = time.perf_counter()
    found.click()
    seen(page)
    return time.perf_counter() - began


def heading(page: Page) -> None:
    """Wait for the first render: the job's name, state and progress."""
    page.locator("h1:not(.hidden)").wait_for()


def timeline(page: Page) -> None:
    page.locator("job-timeline canvas").first.wait_for()


def spark_table(page: Page) -> None:
    page.locator("#active-tasks-table tbody tr td").nth(5).wait_for()


def report(name: str, page: Page, listed: str, link: str, seen: Callable[[Page], None], rounds: int) -> None:
    first, *others = [seconds_to(page, listed, link, seen) for _ in range(rounds + 1)]
    print(
        f"{name:<36} median {statistics.median(others):6.2f} s, best {min(others):.2f} s, first {first:.2f} s",
        flush=True,
    )


def measure_ours(page: Page, home: Path, tasks: int, rounds: int) -> None:
    with running_cluster(home / "cluster") as cluster:
        (home / "lines").write_bytes(b"x\n" * tasks)
        with Client.from_dir(cluster.directory, settings={"input.split_bytes": 2}) as client:
            job = client.submit(EMPTY, input=home / "lines", output=home / "out", reducers=1)
            job.wait()
        url = f"http://{cluster.masters[0].address}/"
        page.request.post(f"{url}login", data={"token": (home / "cluster/token").read_text().strip()})
        report("jobrunner: first picture", page, url, job.id, heading, rounds)
        report("jobrunner: timeline of all", page, url, job.id, timeline, rounds)


def measure_spark(page: Page, home: Path, tasks: int, rounds: int, python: str) -> None:
    log = home / "events"
    log.mkdir()
    made = subprocess.run([python, "-c", SPARK_JOB, log, str(tasks)], capture_output=True, text=True, check=True)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    where = subprocess.check_output([python, "-c", "import pyspark; print(pyspark.__path__[0])"], text=True).strip()
    options = f"-Dspark.history.fs.logDirectory=file:{log} -Dspark.history.ui.port={port}"
    history = subprocess.Popen(
        [f"{where}/bin/spark-class", "org.apache.spark.deploy.history.HistoryServer"],
        env={**os.environ, "SPARK_HISTORY_OPTS": options, "SPARK_LOCAL_IP": "127.0.0.1"},
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    try:
        base = f"http://127.0.0.1:{port}"
        app = made.stdout.split()[-1]
        while not _has(f"{base}/api/v1/applications/{app}"):
            time.sleep(0.5)
        stages = f"{base}/history/{app}/stages/"
        report("Spark history: table of 20 tasks", page, stages, "stage/?id=0", spark_table, rounds)
    finally:
        history.terminate()
        history.wait()


def _has(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=60):
            return True
    except OSError:
        return False


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--spark", metavar="PYTHON")
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="page-") as directory, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM)
        page = browser.new_page()
        page.set_default_timeout(WAIT_MS)
        measure_ours(page, Path(directory), asked.tasks, asked.rounds)
        if asked.spark:
            measure_spark(page, Path(directory), asked.tasks, asked.rounds, asked.spark)
        browser.close()


if __name__ == "__main__":
    main()
