"""Real masters that run Paxos: jobs, a small commit quorum, preferred leaders and migration between the protocols.

The other files in this directory repeat their cases on Paxos with `-m extended`.
"""

import shutil
import tomllib
from pathlib import Path

import pytest
import tomli_w

from jobrunner import Client, ClusterUnavailable
from jobrunner.cluster.local import start_daemons, start_error
from jobrunner.protocol.status import ConsensusInfo
from jobrunner.support.errors import SpecError
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import SETTINGS, SHORT_LEASES, check_output, cluster_for, make_text
from tests.support.clusters.operator_commands import cluster_of, jobrunner
from tests.support.clusters.protocols import FLEXIBLE, PAXOS, RAFT
from tests.support.jobs.crash_jobs import slow_reduce

# With a small commit quorum, a leader that is deposed because the machine is busy may have no successor.
PATIENT = {**SETTINGS, "raft.election_ms": 5000}


def consensus_of(cluster: LocalCluster) -> ConsensusInfo:
    return cluster.status().consensus


def value_of(client: Client, key: str) -> bytes | None:
    item = client.kv.get(key)
    return None if item is None else item.value


def test_word_count_survives_loss_of_leader_and_worker(tmp_path: Path) -> None:
    """The leader is the preferred one, so it also takes over again when it returns."""
    text, gate = make_text(tmp_path / "in", files=6, lines=40), tmp_path / "gate"
    with cluster_for(tmp_path, SETTINGS | SHORT_LEASES | PAXOS | {"cluster.preferred_leaders": "2"}) as cluster:
        wait_until(lambda: cluster.status().leader == 2, what="the preferred leader")
        assert consensus_of(cluster) == ConsensusInfo("paxos", 3, 2, 2, [2], 1, 1, 1)
        handle = cluster.client.submit(
            slow_reduce, input=[text.directory], output=tmp_path / "o" / "out", reducers=4,
            params={"reduce_gate": str(gate)},
        )  # fmt: skip
        wait_until(lambda: any(s.running for s in handle.status().stages if s.name == "reduce"), what="a reduce")
        epoch = cluster.status().epoch
        cluster.kill_master(2)
        cluster.kill_worker(0)
        gate.touch()
        check_output(cluster, handle.ended(120, cleanup=True), text)
        assert cluster.status().epoch > epoch
        cluster.start_missing(wait=False)
        wait_until(lambda: cluster.status().leader == 2, what="the preferred leader to take over again")


def test_two_of_five_masters_commit_and_regain_an_election_quorum(tmp_path: Path) -> None:
    """Three disks are lost. Replacing one master and removing two leaves a group that can lose its leader."""
    with cluster_for(tmp_path, {**PATIENT, **FLEXIBLE}, masters=5, workers=0) as cluster:
        assert consensus_of(cluster) == ConsensusInfo("paxos", 5, 2, 4, [], 1, 3, 1)
        leader = cluster.leader().id
        _, replaced, *removed = (master.id for master in cluster.masters if master.id != leader)
        for master_id in (replaced, *removed):
            cluster.kill_master(master_id)
            shutil.rmtree(cluster.directory / f"master-{master_id}")
        cluster.client.kv.put("x", "on two disks")
        jobrunner(cluster.directory, "masters", "add", "--replace", str(replaced))
        for master_id in removed:
            jobrunner(cluster.directory, "masters", "remove", str(master_id))
        assert "commit quorum 2 and election quorum 2 of 3 masters" in jobrunner(cluster.directory, "cluster", "status")
        cluster.kill_master(leader)
        assert value_of(cluster.client, "x") == b"on two disks"


@pytest.mark.extended
def test_transfer_without_an_election_quorum_is_refused(tmp_path: Path) -> None:
    """Otherwise the client would retry it for a minute, and block most writes meanwhile."""
    with cluster_for(tmp_path, {**PATIENT, **FLEXIBLE}, masters=5, workers=0) as cluster:
        leader = cluster.leader().id
        follower, *others = (master.id for master in cluster.masters if master.id != leader)
        assert cluster.client.transfer(follower) == follower
        for master_id in others:
            cluster.kill_master(master_id)
        text = jobrunner(cluster.directory, "masters", "transfer", str(leader), status=2)
        assert "a new leader needs 4 masters, but only 2 respond" in text
        assert f"do not stop master {follower}" in jobrunner(cluster.directory, "cluster", "status")
        cluster.client.kv.put("x", "still writable")


@pytest.mark.extended
def test_three_of_five_masters_elect_no_leader_with_commit_quorum_of_two(tmp_path: Path) -> None:
    """They are a majority, but the other two have acknowledged a write that none of them has."""
    with cluster_for(tmp_path, {**PATIENT, **FLEXIBLE}, masters=5, workers=0) as cluster:
        leader = cluster.leader().id
        follower, *others = (master.id for master in cluster.masters if master.id != leader)
        for master_id in others:
            cluster.kill_master(master_id)
        cluster.client.kv.put("x", "on two disks")
        for master_id in (leader, follower):
            cluster.kill_master(master_id)
        directory = cluster._cluster
        start_daemons(directory, [("master", directory.master(master_id)) for master_id in others])
        with Client.from_dir(cluster.directory, settings={"limits.connect_timeout_ms": 15_000}) as client:
            with pytest.raises(ClusterUnavailable):
                client.kv.get("x")
        start_daemons(directory, [("master", directory.master(follower))])
        assert value_of(cluster.client, "x") == b"on two disks"


@pytest.mark.parametrize(
    ("old", "new"), [(RAFT, PAXOS), pytest.param(PAXOS, RAFT, marks=pytest.mark.extended)], ids=["to paxos", "to raft"]
)
def test_protocol_changes_only_by_restoring_a_backup(
    tmp_path: Path, old: dict[str, object], new: dict[str, object]
) -> None:
    file, name = tmp_path / "state.backup", new.get("cluster.consensus", "raft")
    with cluster_of(tmp_path, {**SETTINGS, **old}, workers=0) as cluster:
        cluster.client.kv.put("x", "kept")
        epoch = cluster.status().epoch
        jobrunner(cluster.directory, "masters", "backup", str(file))

        cluster.kill_master(0)
        directory = cluster._cluster
        # Only member.json still has the old protocol.
        directory.file.consensus = str(name)
        settings = directory.path / "cluster.toml"
        before = settings.read_text()
        tables = tomllib.loads(before)
        tables.setdefault("cluster", {})["consensus"] = str(name)
        settings.write_text(tomli_w.dumps(tables))

        start_daemons(directory, [("master", directory.master(0))])
        wait_until(lambda: start_error(directory, "master", directory.master(0)), what="the master to exit")
        error = start_error(directory, "master", directory.master(0))
        assert isinstance(error, SpecError) and "member.json" in str(error), error

    jobrunner(tmp_path / "new", "masters", "restore", str(file), "--set", f"cluster.consensus={name}")
    with cluster_of(tmp_path, {**SETTINGS, **new}, workers=0, directory=tmp_path / "new") as restored:
        assert consensus_of(restored).protocol == name
        assert value_of(restored.client, "x") == b"kept"
        assert restored.status().epoch > epoch
