"""The cluster of docs/reference/deploy.md works, and survives the loss of a host."""

from jobrunner.testing.local import wait_until
from tests.faults.hosts.deployment import HELD_JOB, MASTER_PORT, WORKER_PORT, Deploy, page_block, write_text
from tests.faults.hosts.namespaces import SHARED
from tests.support.clusters.crash_cluster import read_counts


def test_word_count_is_correct_after_leader_host_loses_power(deploy: Deploy) -> None:
    cluster = deploy(masters="abc", workers="abcd", settings={"input.split_files_max": 5})
    # The documented ports must suffice.
    for host in cluster.hosts.values():
        host.block(f"ct direction original tcp dport != {{ {MASTER_PORT}, {WORKER_PORT} }}", drop=True)
    counts = write_text(cluster.shared / "books")
    (cluster.shared / "hold.txt").write_text("HOLD\n")
    (cluster.shared / "held.py").write_text(HELD_JOB)
    job = cluster.submit(
        f"{SHARED}/held.py", f"{SHARED}/books", f"{SHARED}/hold.txt", "--output", f"{SHARED}/out", "--reducers", "3"
    )
    wait_until(lambda: cluster.status(job)["stages"][0]["done"] >= 6, timeout_s=150, what="finished maps")

    leader = cluster.leader()
    leader.power_off()
    (cluster.shared / "go").touch()

    assert cluster.wait(job)["state"] == "committed"
    assert read_counts(cluster.shared / "out") == {**counts, "HOLD": counts.get("HOLD", 0) + 1}

    # Only a lost worker can be forgotten.
    def states() -> dict[str, str]:
        return {one["host"]: one["state"] for one in cluster.status()["workers"]}

    refused = cluster.jobrunner("workers", "forget", "3", check=False)
    assert refused.returncode == 2 and "worker 3 is live" in refused.stderr
    wait_until(lambda: states()[leader.name] == "lost", what="the loss")
    cluster.jobrunner("workers", "forget", str(cluster.workers.index(leader.name)))
    assert leader.name not in states()

    # After a reboot the host rejoins, and the guide's first job succeeds.
    leader.power_on()
    cluster.wait_for_workers("abcd")
    wait_until(lambda: all(one["role"] != "down" for one in cluster.status()["masters"]), what="three masters")
    cluster.client.run(page_block("As a user"), user="ann")
    assert read_counts(cluster.shared / "counts") == counts
