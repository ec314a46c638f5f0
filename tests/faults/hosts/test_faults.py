"""Five hosts: `a` lacks the shared directory, and no other host reaches the worker port of `e`."""

import hashlib
import json
import os
import subprocess
import zlib
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from jobrunner.testing.local import wait_until
from tests.faults.hosts.deployment import HELD_JOB, Deploy, Deployment, Machine, write_text
from tests.faults.hosts.namespaces import SHARED
from tests.support.clusters.crash_cluster import read_counts
from tests.support.clusters.crash_faults import SEED

REPLACEMENTS = int(os.environ.get("JOBRUNNER_REPLACEMENTS", "2"))
POINTS = "/tmp/home"  # Each host's own directory for failpoints.
STEPS = ("replace.moved", "publish.after", "publish.before", "cleanup.trash", "record.after", "move.one",
         "success.after", "publish.reported", "setup.after", "attempt.synced", "cleanup.after")  # fmt: skip

SHIPPED_JOB = f"""
import os, time, zlib
from jobrunner import Job

def check(line):
    while not os.path.exists("{SHARED}/go-shipped"):
        time.sleep(0.05)
    yield line, zlib.crc32(open("model", "rb").read())

job = Job(map=check)
"""


@pytest.fixture(scope="module")
def cluster(deploy_for_module: Deploy) -> Deployment:
    options = {"env": {"JOBRUNNER_FAILPOINTS_DIR": POINTS}, "settings": {"input.split_files_max": 5}}
    cluster = deploy_for_module(masters="abc", workers="abcde", unmounted="a", restart=True, **options)
    cluster["e"].block_worker_port(drop=True)
    return cluster


def test_job_reports_missing_mount_and_closed_port_and_survives_kills(cluster: Deployment) -> None:
    counts = write_text(cluster.shared / "books")
    (cluster.shared / "books" / "zz.txt").write_text("HOLD\n")
    (cluster.shared / "held.py").write_text(HELD_JOB)
    job = cluster.submit(f"{SHARED}/held.py", f"{SHARED}/books", "--output", f"{SHARED}/counts", "--reducers", "4")
    wait_until(lambda: cluster.status(job)["stages"][0]["done"] >= 8, timeout_s=150, what="finished maps")
    text = cluster.jobrunner("status", job).stdout
    assert f"excluded   worker 0 on a (a:7200) cannot access {SHARED}/counts: " in text
    assert f"excluded   worker 0 on a (a:7200) cannot access {SHARED}/books: " in text

    cluster.leader().kill("master")
    cluster["d"].kill("worker")
    (cluster.shared / "go").touch()

    status = cluster.wait(job)
    assert status["state"] == "committed" and not any(stage["attempts"]["failed"] for stage in status["stages"])
    assert read_counts(cluster.shared / "counts") == {**counts, "HOLD": counts.get("HOLD", 0) + 1}
    assert any(one["path"] is None and "e:7200" in one["address"] + one["reason"] for one in status["excluded"])
    assert os.listdir(cluster["a"].disk / SHARED.lstrip("/")) == []


def test_shipped_data_outlives_its_source_and_leader(cluster: Deployment) -> None:
    """Neither the model nor the input is on the shared file system."""
    model = os.urandom(3 << 20)
    (cluster.client.disk / "tmp/home/model").write_bytes(model)
    (cluster.client.disk / "tmp/home/shipped.py").write_text(SHIPPED_JOB)
    options = f"--file model --mappers 4 --output {SHARED}/shipped --dir /etc/jobrunner"
    job = cluster.client.run(f"seq 8 | jobrunner submit shipped.py - {options}; rm model", user="ann").stdout.strip()
    cluster.leader().kill("master")
    cluster["d"].kill("worker")
    (cluster.shared / "go-shipped").touch()

    assert cluster.wait(job)["state"] == "committed"
    assert read_counts(cluster.shared / "shipped") == {str(number): zlib.crc32(model) for number in range(1, 9)}
    name = hashlib.sha256(model).hexdigest()

    def is_deleted() -> bool:
        return not any(cluster[host].run(f"find /etc/jobrunner/ -name {name}", check=False).stdout for host in "abcde")

    wait_until(is_deleted, timeout_s=150, what="the deletion of the model")


@pytest.mark.parametrize("private", ["input", "output"])
@pytest.mark.ci_cases("output")
def test_submitter_only_path_fails_job_before_any_work(cluster: Deployment, private: str) -> None:
    home = cluster.client.disk / "tmp/home" / private
    home.mkdir()
    home.chmod(0o777)
    for directory in (home, cluster.shared):
        (directory / "few.txt").write_text("a b\n")
    paths = {"input": f"{SHARED}/few.txt", "output": f"{SHARED}/never"}
    paths[private] = f"/tmp/home/{private}/{os.path.basename(paths[private])}"
    done = cluster.jobrunner("run", "examples/wordcount.py", paths["input"], "--output", paths["output"], "--json",
                             check=False)  # fmt: skip
    status = json.loads(done.stdout)
    assert done.returncode == 1 and status["error"]["kind"] == "no_access" and paths[private] in done.stderr
    assert {one["host"] for one in status["excluded"] if one["path"] == paths[private]} == set("abcde")
    assert not any(stage["done"] for stage in status["stages"])
    wait_until(lambda: not [*cluster.shared.glob(".never*"), *home.glob(".never*")], what="no temporary files")


def test_host_local_input_and_output_unwritable_on_one_host(cluster: Deployment) -> None:
    counts = write_text(cluster["b"].disk / "tmp/home/own", files=12)
    cluster["c"].run(f"mount -o remount,bind,ro {SHARED}")
    try:
        command = f"jobrunner run examples/wordcount.py own --output {SHARED}/own --dir /etc/jobrunner --json"
        status = json.loads(cluster["b"].run(command, user="jobrunner").stdout)
    finally:
        cluster["c"].run(f"mount -o remount,bind,rw {SHARED}")
    assert read_counts(cluster.shared / "own") == counts
    assert not any(stage["attempts"]["failed"] for stage in status["stages"])
    reasons = [one["reason"] for one in status["excluded"] if (one["host"], one["path"]) == ("c", f"{SHARED}/own")]
    assert reasons == [f"{SHARED}: Read-only file system"]


def pause_at(cluster: Deployment, step: str, submit: "subprocess.Popen[str]", number: int) -> Machine:
    """Submit a replacing job, and return the host whose process paused at the given commit step."""
    points = {host: host.disk / POINTS.lstrip("/") / f"commit.{step}" for host in map(cluster.__getitem__, "bcde")}
    for point in points.values():
        point.write_text("pause")
    print(number, file=submit.stdin, flush=True)
    wait_until(lambda: not all(map(Path.exists, points.values())), timeout_s=150, what=f"a worker at {step}")
    paused = []
    for host, point in points.items():
        try:
            point.unlink()
        except FileNotFoundError:
            paused.append(host)
    for other in paused[1:]:  # Reduces run concurrently.
        other.kill("worker")
    return paused[0]


@pytest.mark.timeout(300 + 20 * REPLACEMENTS)
@pytest.mark.extended
def test_replacements_never_lose_the_output_or_report_a_false_status(cluster: Deployment) -> None:
    """In the first rounds and in every third later one, a worker is killed in the middle of a commit step."""
    (cluster.shared / "rows.txt").write_text("".join(f"{row}\n" for row in range(6)))
    argv = ["/opt/jobrunner/bin/python", "-m", "tests.faults.hosts.driver", f"{SHARED}/rows.txt", f"{SHARED}/lake/out"]
    rng, faults = Random(SEED), Counter[str]()
    print(f"to repeat: JOBRUNNER_SEED={SEED}")

    with cluster.client.popen(argv, user="ann", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as submit:
        assert submit.stdout is not None
        for number in range(REPLACEMENTS + 1):
            if number and (number <= 6 or number % 3 == 0):
                step = STEPS[faults["worker"] % len(STEPS)]
                leader = cluster.leader() if number == 2 or rng.random() < 0.25 else None
                host = pause_at(cluster, step, submit, number)
                loses_mount = number == 1 or rng.random() < 0.2
                if loses_mount:
                    host.unmount()
                if leader is not None:
                    leader.kill("master")
                host.kill("worker")
                faults.update(worker=1, leader=int(leader is not None), mount=int(loses_mount))
            else:
                print(number, file=submit.stdin, flush=True)

            assert json.loads(submit.stdout.readline()) == ["committed", None], number
            assert read_counts(cluster.shared / "lake/out") == {str(row): number for row in range(6)}
            assert os.listdir(cluster.shared / "lake") == ["out"], number

            for host in map(cluster.__getitem__, "bcde"):
                if not host.mounted:
                    host.mount()

    print(f"{REPLACEMENTS} replacements; faults: {dict(faults)}")


@pytest.mark.extended
def test_interrupted_replacement_waits_until_a_worker_has_the_mount_again(deploy: Deploy) -> None:
    cluster = deploy(masters="a", workers="b", restart=True, env={"JOBRUNNER_FAILPOINTS_DIR": POINTS})
    worker, point = cluster["b"], cluster["b"].disk / POINTS.lstrip("/") / "commit.replace.moved"
    command = ("examples/wordcount.py", f"{SHARED}/in.txt", "--output", f"{SHARED}/out", "--mode", "overwrite")
    (cluster.shared / "in.txt").write_text("old\n")
    cluster.jobrunner("run", *command)
    (cluster.shared / "in.txt").write_text("new\n")
    point.write_text("pause")
    job = cluster.submit(*command)
    wait_until(lambda: not point.exists(), timeout_s=150, what="the publisher")
    worker.unmount()
    worker.kill("worker")

    wanted = f"can access {SHARED}/out"
    wait_until(lambda: wanted in (cluster.status(job)["waiting_for"] or ""), timeout_s=150, what="the reason")
    worker.mount()
    assert cluster.wait(job)["state"] == "committed" and read_counts(cluster.shared / "out") == {"new": 1}
