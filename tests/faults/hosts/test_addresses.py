"""Addresses and identities of daemons on separate hosts, whose own names resolve to 127.0.1.1 as on Debian."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner.testing.local import wait_until
from tests.faults.hosts.deployment import Deploy, Deployment, Machine, write_text
from tests.faults.hosts.namespaces import SHARED
from tests.support.clusters.crash_cluster import read_counts

# Each map waits until every worker has started one, so that reducers must fetch from all of them.
EVERYWHERE_JOB = f"""
import os, time
from jobrunner import Job, Sum, param

class Words:
    def setup(self):
        directory = "{SHARED}/" + param("name") + "-hosts"
        os.makedirs(directory + "/" + os.readlink("/proc/self/ns/net"), exist_ok=True)
        while len(os.listdir(directory)) < 3:
            time.sleep(0.05)

    def __call__(self, line):
        return [(word, 1) for word in line.split()]

job = Job(map=Words, reduce=Sum())
"""


@pytest.fixture(scope="module")
def shared_cluster(deploy_for_module: Deploy) -> Deployment:
    return deploy_for_module(masters="a", workers="abc", settings={"input.split_files_max": 1, "worker.queue_max": 0})


@pytest.fixture
def cluster(shared_cluster: Deployment) -> Iterator[Deployment]:
    yield shared_cluster
    print(shared_cluster.logs())


def check_shuffle(cluster: Deployment, name: str) -> None:
    counts = write_text(cluster.shared / name, files=3)
    (cluster.shared / "everywhere.py").write_text(EVERYWHERE_JOB)
    output = f"{SHARED}/{name}-counts"
    job = cluster.submit(f"{SHARED}/everywhere.py", f"{SHARED}/{name}", "--output", output, "--param", f"name={name}")
    status = cluster.wait(job)
    assert status["state"] == "committed"
    assert status["stages"][0]["attempts"]["started"] == 3, "a map ran again because its output could not be fetched"
    assert read_counts(cluster.shared / f"{name}-counts") == counts


def set_environment(host: Machine, number: int, **variables: str) -> None:
    lines = [f"JOBRUNNER_{name}={value}\n" for name, value in {"WORKER": number, **variables}.items()]
    (host.disk / "etc/jobrunner/worker.env").write_text("".join(lines))


def live_workers(cluster: Deployment) -> dict[str, int]:
    """Return the id of each live worker by address."""
    return {one["address"]: one["id"] for one in cluster.status()["workers"] if one["state"] != "lost"}


def live_hosts(cluster: Deployment) -> list[str]:
    return sorted(address.rpartition(":")[0] for address in live_workers(cluster))


def identity(directory: Path) -> str:
    return str(json.loads((directory / "directory.json").read_text())["uuid"])


def test_client_that_knows_only_an_alias_of_a_follower_finds_the_leader(deploy: Deploy) -> None:
    cluster = deploy(masters="abc", workers="")
    follower = next(cluster[name] for name in "abc" if cluster[name] is not cluster.leader())
    (cluster.client.disk / "etc/hosts").write_text(f"{follower.address} masters.batch.svc\n")
    listed = cluster.jobrunner("jobs", "--json", "--cluster", "masters.batch.svc:7100")
    assert json.loads(listed.stdout)["jobs"] == []


def test_new_leader_waits_for_a_worker_that_answers_but_not_for_a_frozen_one(deploy: Deploy) -> None:
    cluster = deploy(masters="a", workers="bc")
    master, late, frozen = (cluster[name] for name in "abc")
    master.kill("master")
    frozen.signal("worker", "STOP")
    master.block("tcp dport 7100", sources=[late])
    master.start("master")

    def states() -> list[str]:
        return [worker["state"] for worker in cluster.status()["workers"]]

    wait_until(lambda: states()[1] == "lost", what="the loss of the frozen worker")
    assert states()[0] != "lost"
    master.unblock()
    wait_until(lambda: any(worker["load"] for worker in cluster.status()["workers"]), what="a heartbeat")
    assert late.log("worker").count(" of epoch ") == 1


@pytest.mark.extended
def test_daemons_wait_for_dns_and_workers_find_their_own_addresses(cluster: Deployment) -> None:
    a, b, c = (cluster[name] for name in "abc")
    files = {host.disk / "etc/hosts": (host.disk / "etc/hosts").read_text() for host in (a, b, c)}
    for host in (a, b, c):
        host.kill("worker")
    a.kill("master")
    for file in files:
        file.write_text("127.0.0.1 localhost\n")
    set_environment(a, 0)
    set_environment(b, 1, HOST="b")
    set_environment(c, 2)
    for host in (a, b, c):
        host.start_units()
    wait_until(lambda: "cannot resolve a: " in a.log("master"), what="the master's log line")
    wait_until(lambda: "cannot resolve b: " in b.log("worker"), what="a log line about the worker's own name")
    wait_until(lambda: "cannot resolve a: " in c.log("worker"), what="a log line about the route")
    (b.disk / "etc/hosts").write_text("127.0.1.1 b\n")
    wait_until(lambda: "a:7100 cannot be reached: cannot resolve" in b.log("worker"), what="a line about the master")

    for file, text in files.items():
        file.write_text(text)

    wait_until(lambda: all(host.log("worker").count(" of epoch ") == 2 for host in (a, b, c)), what="new sessions")
    assert live_hosts(cluster) == [c.address, "a", "b"]
    check_shuffle(cluster, "late")


@pytest.mark.extended
def test_shuffle_works_through_firewall_nat_and_ipv6(cluster: Deployment) -> None:
    a, b, c = (cluster[name] for name in "abc")
    for number, host in enumerate((a, b, c), 1):
        host.kill("worker")
        host.run(f"ip address add fd00::{number}/64 dev eth0 nodad")
        host.block("ct direction original tcp dport != { 7100, 7200 }")
    # Other hosts reach b through NAT, at a different address and port.
    for host in (a, b, c):
        rule = f"ip daddr 10.77.0.200 tcp dport 17200 dnat to {b.address}:7200"
        host.run(["nft", f"table ip nat {{ chain out {{ type nat hook output priority -100; {rule}; }}; }}"])
    set_environment(a, 0, HOST="a", WORKER__PORT="7200")
    set_environment(b, 1, HOST="10.77.0.200:17200", WORKER__PORT="7200", WORKER__BIND="0.0.0.0")
    set_environment(c, 2, HOST="[FD00:0::3]:7200")
    for host in (a, b, c):
        host.start("worker")

    addresses = {"a:7200": 0, "10.77.0.200:17200": 1, "[fd00::3]:7200": 2}
    wait_until(lambda: live_workers(cluster) == addresses, what="the advertised addresses")
    check_shuffle(cluster, "nat")
    for host in (a, b, c):
        host.unblock()


@pytest.mark.extended
def test_clone_gets_new_identity_and_restart_keeps_it(cluster: Deployment) -> None:
    b, c = cluster["b"], cluster["c"]
    for host in (b, c):
        host.kill("worker")
        set_environment(host, 1)
    wait_until(lambda: len(live_workers(cluster)) == 1, what="the killed workers to be lost, not only suspect")
    original, copy = (host.disk / "etc/jobrunner/worker-1" for host in (b, c))
    first = identity(original)
    shutil.copytree(original, copy)
    shutil.copy(b.disk / "etc/machine-id", c.disk / "etc")
    c.run("hostname b; chown -R jobrunner: /etc/jobrunner")
    b.start("worker")
    cluster.wait_for_workers("ab")
    sessions = b.log("worker").count(" of epoch ")

    c.start("worker")

    cluster.wait_for_workers("abb")
    second = identity(copy)
    assert identity(original) == first != second
    assert b.log("worker").count(" of epoch ") == sessions, "the original was evicted"
    numbers = sorted(live_workers(cluster).values())
    assert len(set(numbers)) == 3
    check_shuffle(cluster, "clones")

    # After a power cut the old connection stays open. The host returns with another name and boot id, as a pod does.
    c.power_off()
    c.power_on()
    cluster.wait_for_workers("abc")
    assert identity(copy) == second
    assert sorted(live_workers(cluster).values()) == numbers
