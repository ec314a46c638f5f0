"""`jobrunner doctor` on separate hosts reports each kind of problem once, and leaves no files behind."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from jobrunner.testing.local import wait_until
from tests.faults.hosts.deployment import Deploy, Deployment, Machine, write_text
from tests.faults.hosts.namespaces import SHARED
from tests.support.docs.documentation import ROOT

SHORT = ("--timeout", "5")  # For tests that wait for a timeout.
BOOKS = f"{SHARED}/books"
# Serves until it reads a line, and then prints its keys.
S3_SERVER = """
import sys
from moto.core import DEFAULT_ACCOUNT_ID
from moto.s3.models import s3_backends
from moto.server import ThreadedMotoServer

store = s3_backends[DEFAULT_ACCOUNT_ID]["aws"]
bucket = store.create_bucket("data", "us-east-1")
store.put_object("data", "in/1", b"text")
ThreadedMotoServer(verbose=False).start()
print("ready", flush=True)
if sys.stdin.readline():
    print(list(bucket.keys))
"""


@pytest.fixture(scope="module")
def cluster(deploy_for_module: Deploy) -> Deployment:
    """Workers 0, 1 and 2 are on c, d and e. The client never reaches their ports."""
    cluster = deploy_for_module(masters="abc", workers="cde", settings={"session.ttl_ms": 60_000})
    write_text(cluster.shared / "books", files=12)
    return cluster


@pytest.fixture(autouse=True)
def undo(request: pytest.FixtureRequest) -> Iterator[ExitStack]:
    """Collect cleanups that repair the shared cluster after a test."""
    with ExitStack() as stack:
        if "cluster" in request.fixturenames:
            cluster = request.getfixturevalue("cluster")
            for name in cluster.workers:
                cluster[name].block_worker_port(cluster.client, drop=True)
                stack.callback(cluster[name].unblock)
        yield stack


def doctor(cluster: Deployment, *arguments: str) -> Any:
    """Return the report, after checking that the shared directory is unchanged."""
    before = tree(cluster.shared)
    done = cluster.jobrunner("doctor", *arguments, "--json", check=False)
    assert done.returncode in (0, 1) and "Traceback" not in done.stderr, done.stderr
    report = json.loads(done.stdout)
    assert report["ok"] == (done.returncode == 0) == (not report["problems"])
    assert tree(cluster.shared) == before
    return report


def problems(cluster: Deployment, *arguments: str) -> list[tuple[str, list[int], str]]:
    return [(one["check"], one["workers"], one["message"]) for one in doctor(cluster, *arguments)["problems"]]


def tree(directory: Path) -> list[Path]:
    return sorted(directory.rglob("*"))


def mount(undo: ExitStack, host: Machine, options: str, path: str) -> None:
    host.run(f"mount {options} {path}")
    undo.callback(host.run, f"umount --lazy {path}")


def restart_worker(cluster: Deployment, name: str, **env: str) -> None:
    def pids() -> list[int]:
        return [one["pid"] for one in cluster.status()["workers"] if one["host"] == name and one["state"] == "live"]

    before = pids()
    cluster[name].kill("worker")
    cluster[name].start("worker", env=env)
    wait_until(lambda: pids() not in ([], before), what=f"a new worker on {name}")


def test_healthy_cluster_reports_no_problems(cluster: Deployment) -> None:
    job = cluster.submit("examples/wordcount.py", BOOKS, "--output", f"{SHARED}/counts")
    assert cluster.wait(job)["state"] == "committed"
    wait_until(lambda: sorted(os.listdir(cluster.shared)) == ["books", "counts"], what="cleanup")
    output_changed_ns = (cluster.shared / "counts").stat().st_mtime_ns

    report = doctor(cluster, BOOKS, f"{BOOKS}/a*.txt", f"{SHARED}/counts", f"{SHARED}/new/year/out")

    assert (report["problems"], report["masters"], report["workers"]) == ([], 3, 3)
    assert [url["access"] for url in report["urls"]] == ["read and write", "read", "read and write", "write"]
    assert (cluster.shared / "counts").stat().st_mtime_ns == output_changed_ns  # A marker there would fail a replace.


def test_unreachable_worker_is_reported_once_with_fix(cluster: Deployment) -> None:
    cluster["d"].block_worker_port()
    done = cluster.jobrunner("doctor", check=False)
    line, *others = done.stdout.splitlines()
    assert not others, done.stdout
    assert line.startswith("network: worker 0 on c and worker 2 on e cannot reach worker 1 on d")
    assert "port 7200" in line.partition("Fix:")[2]
    assert done.returncode == 1


def test_one_way_link_failures_are_reported(cluster: Deployment, undo: ExitStack) -> None:
    follower = next(name for name in "ab" if name != cluster.leader().name)
    cluster[follower].block_master_port(cluster["e"], drop=True)
    undo.callback(cluster[follower].unblock)
    cluster["d"].block_worker_port(cluster["c"], drop=True)
    number = cluster.masters.index(follower)
    assert sorted(message.partition(" (")[0] for _, _, message in problems(cluster, *SHORT)) == [
        "worker 0 on c cannot reach worker 1 on d",
        f"worker 2 on e cannot reach master {number} on {follower}",
    ]


def test_missing_and_read_only_mounts_are_reported(cluster: Deployment, undo: ExitStack) -> None:
    cluster["d"].unmount()
    undo.callback(cluster["d"].mount)
    # An identical copy is still different storage.
    shutil.copytree(cluster.shared / "books", cluster["d"].disk / "mnt/shared/books")
    undo.callback(shutil.rmtree, cluster["d"].disk / "mnt/shared/books")
    mount(undo, cluster["e"], f"--bind -o ro {SHARED}", SHARED)
    other = "is not the same storage as on this machine (a file that was just created is missing)"
    assert problems(cluster, f"{BOOKS}/abc.txt", f"{SHARED}/out") == [
        ("storage", [1], f"worker 1 on d: {BOOKS}/abc.txt {other}"),
        ("storage", [1], f"worker 1 on d: {SHARED}/out {other}"),
        ("storage", [2], f"worker 2 on e cannot write to {SHARED}/out (Read-only file system)"),
    ]


@pytest.mark.extended
def test_read_only_input_is_compared_by_its_files(cluster: Deployment, undo: ExitStack) -> None:
    for name in ("client", "c"):
        mount(undo, cluster[name], f"--bind -o ro {BOOKS}", BOOKS)
    assert doctor(cluster, BOOKS)["urls"] == [{"url": BOOKS, "access": "read", "files": 12}]

    for name in "de":
        shutil.copytree(cluster.shared / "books", cluster[name].disk / "tmp/copy")
        mount(undo, cluster[name], "--bind /tmp/copy", BOOKS)
    file = cluster["d"].disk / "tmp/copy/abc.txt"
    file.write_bytes(file.read_bytes().swapcase())
    shutil.copystat(cluster.shared / "books/abc.txt", file)
    (cluster["e"].disk / "tmp/copy/more.txt").touch()
    other = f"{BOOKS} is not the same storage as on this machine"
    assert problems(cluster, BOOKS, f"{BOOKS}/out") == [
        ("storage", [1], f"worker 1 on d: {other} ({BOOKS}/abc.txt has different content)"),
        ("storage", [2], f"worker 2 on e: {other} (it has additional files)"),
        ("storage", [], f"this machine cannot write to {BOOKS}/out (Read-only file system)"),
    ]


def test_client_only_path_and_empty_glob_are_reported_once(cluster: Deployment) -> None:
    private, empty = problems(cluster, "out", f"{BOOKS}/*.csv")
    assert private[1] == [0, 1, 2] and "/tmp/home/out is not the same storage" in private[2]
    assert empty == ("storage", [], f"this machine cannot read {BOOKS}/*.csv (nothing matches)")
    assert not [file for host in cluster.hosts.values() for file in host.disk.glob("tmp/home/.jobrunner-doctor*")]


@pytest.mark.skipif(not os.access("/dev/fuse", os.R_OK | os.W_OK), reason="a hung mount needs /dev/fuse")
def test_hung_mount_blocks_no_worker_and_killed_doctor_leaves_no_marker(cluster: Deployment, undo: ExitStack) -> None:
    options = "fd=3,rootmode=40000,user_id=0,group_id=0"
    script = f"exec 3<>/dev/fuse; mount -i -t fuse -o {options} hung {SHARED}; echo ready; exec cat"
    server = cluster["d"].popen(["bash", "-ec", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert server.stdout is not None and server.stdout.readline() == "ready\n"
    undo.callback(cluster["d"].run, f"umount --lazy --no-canonicalize {SHARED}")
    undo.callback(server.communicate)

    script = f"jobrunner doctor {BOOKS} --timeout 200 --dir /etc/jobrunner & read; kill -9 $!"
    waiting = cluster.client.popen(["bash", "-c", script], stdin=subprocess.PIPE)
    wait_until(lambda: cluster["d"].run("grep -sa worker.inspectio[n] /proc/*/cmdline", check=False).stdout)
    assert list(cluster.shared.glob("books/.jobrunner-doctor-*"))
    waiting.communicate("\n")
    wait_until(lambda: not list(cluster.shared.glob("books/.*")), what="the deletion of the marker")

    # The first check is still hanging, but the worker responds to all others.
    ((check, workers, message),) = problems(cluster, BOOKS, *SHORT)
    assert (check, workers) == ("storage", [1]) and f"cannot read {BOOKS}" in message


def test_version_mismatch_clock_skew_and_full_disk_are_reported(cluster: Deployment, undo: ExitStack) -> None:
    site = cluster["d"].disk / "tmp/site"
    (site / "cloudpickle-2.0.0.dist-info").mkdir(parents=True)
    (site / "cloudpickle-2.0.0.dist-info/METADATA").write_text("Name: cloudpickle\nVersion: 2.0.0\n")
    # Namespaces do not isolate the wall clock.
    (site / "sitecustomize.py").write_text("import time\nreal = time.time_ns\ntime.time_ns = lambda: real() + 10**12\n")
    undo.callback(restart_worker, cluster, "d")
    restart_worker(cluster, "d", PYTHONPATH=f"/tmp/site:{ROOT}")
    cluster["d"].signal("worker", "STOP")  # It must never observe an empty directory.
    cluster["d"].run("cp -a /etc/jobrunner/worker-1 /tmp/worker-1")
    mount(undo, cluster["d"], "-t tmpfs -o size=64m small", "/etc/jobrunner/worker-1")
    cluster["d"].run("cp -a /tmp/worker-1 /etc/jobrunner")
    cluster["d"].signal("worker", "CONT")

    found = {check: (workers, message) for check, workers, message in problems(cluster)}

    assert {check: workers for check, (workers, _) in found.items()} == {"clock": [1], "versions": [1], "disk": [1]}
    assert "s ahead" in found["clock"][1]
    assert found["versions"][1].startswith("worker 1 on d: cloudpickle is 2.0.0, but ")
    assert "0.06 GiB" in found["disk"][1] and "/etc/jobrunner/worker-1" in found["disk"][1]


def test_stopped_worker_and_dead_master_are_reported_once(cluster: Deployment, undo: ExitStack) -> None:
    follower = next(name for name in "ab" if name != cluster.leader().name)
    cluster[follower].kill("master")
    undo.callback(wait_until, lambda: all(one["role"] != "down" for one in cluster.status()["masters"]))
    undo.callback(cluster[follower].start, "master")
    cluster["e"].signal("worker", "STOP")
    undo.callback(cluster["e"].signal, "worker", "CONT")
    number = cluster.masters.index(follower)
    master, worker = problems(cluster, BOOKS, *SHORT)
    assert master[0] == "masters" and f"master {number} at {follower}:7100" in master[2]
    assert worker[:2] == ("workers", [2])


@pytest.mark.extended
def test_lost_worker_is_reported_until_forgotten(deploy: Deploy) -> None:
    cluster = deploy(masters="a", workers="b")
    refused = cluster.jobrunner("workers", "forget", "0", check=False)
    assert refused.returncode == 2 and "worker 0 is live" in refused.stderr
    cluster["b"].power_off()
    wait_until(lambda: cluster.status()["workers"][0]["state"] == "lost", what="the loss")
    lost, none = problems(cluster)
    assert lost[2].startswith("worker 0 on b is lost") and none == ("workers", [], "no worker is live")

    cluster.jobrunner("workers", "forget", "0")
    assert problems(cluster) == [none]

    cluster["a"].kill("master")
    assert cluster.jobrunner("doctor", "--connect-timeout", "0.5", check=False).returncode == 3


@pytest.mark.parametrize("arguments", [["nosuch://x/y"], ["s3:/bucket"], ["sftp://a:secret@b/c"], ["--timeout", "0"]])
def test_bad_input_gives_one_line_error_and_status_2(cluster: Deployment, arguments: list[str]) -> None:
    done = cluster.jobrunner("doctor", *arguments, check=False)
    assert (done.returncode, done.stdout, len(done.stderr.splitlines())) == (2, "", 1), done.stderr
    assert "secret" not in done.stderr


@pytest.mark.extended
def test_object_store_with_wrong_endpoint_or_no_credentials_is_reported(cluster: Deployment, undo: ExitStack) -> None:
    pytest.importorskip("moto")
    for name in "ab":  # Two stores with the same bucket and object.
        server = cluster[name].popen([sys.executable, "-c", S3_SERVER], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        undo.enter_context(server)
        assert server.stdout is not None and server.stdout.readline() == "ready\n"
    keys = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_DEFAULT_REGION": "us-east-1"}
    right, other = ({"AWS_ENDPOINT_URL": f"http://{cluster[name].address}:5000"} for name in "ba")
    restart_worker(cluster, "c", **right, **keys)
    restart_worker(cluster, "d", **other, **keys)
    restart_worker(cluster, "e", **right, AWS_EC2_METADATA_DISABLED="true")

    command = "jobrunner doctor s3://data/in --timeout 60 --json --dir /etc/jobrunner"
    first, second = json.loads(cluster.client.run(command, env=right | keys, check=False).stdout)["problems"]

    assert first["workers"] == [2] and "credentials" in first["message"]
    assert second["workers"] == [1] and "not the same storage" in second["message"]
    assert server.communicate("\n")[0] == "['in/1']\n"
