"""The consensus settings: validation, the durable record, and what the commands say. No daemon is started."""

import shutil
from importlib.util import find_spec
from pathlib import Path

import pytest
from typer.testing import CliRunner

from jobrunner.cli.app import make_app
from jobrunner.cluster.directory import ClusterDir, create_cluster_dir
from jobrunner.cluster.recovery import Recovery, restore_cluster
from jobrunner.consensus.core.interfaces import ConsensusSettings, GroupRules
from jobrunner.consensus.core.messages import Configuration, config_entry
from jobrunner.consensus.core.ready import HardState, SaveRequest
from jobrunner.consensus.storage.store import LogStore, read_identity
from jobrunner.support.settings.loader import checked_settings, parse_settings
from tests.support.clusters.protocols import FLEXIBLE, PAXOS, RAFT
from tests.support.masters.logs import write_log

FIVE = [word for number in range(5) for word in ("--address", f"127.0.0.1:{7100 + number}")]


def command(*words: object, status: int = 0) -> str:
    result = CliRunner().invoke(make_app(), list(map(str, words)))
    assert result.exit_code == status, result.output
    return result.output


def sets(settings: dict[str, object]) -> list[str]:
    return [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]


def five_masters(path: Path, settings: dict[str, object]) -> ClusterDir:
    cluster = create_cluster_dir(path, checked_settings({**settings, "cluster.masters": 5}), workers=0, slots=1)
    for master_id in range(5):
        cluster.init_master(master_id)
        write_log(cluster, master_id, keys=1)
    return cluster


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"cluster.consensus": "zab"}, "one of raft, paxos"),
        ({"cluster.commit_quorum": 2}, "unless cluster.consensus is paxos"),
        ({**PAXOS, "cluster.commit_quorum": 1}, "a single lost disk"),
        ({**PAXOS, "cluster.commit_quorum": 4}, "at most 3"),
        ({"cluster.preferred_leaders": "0"}, "unless cluster.consensus is paxos"),
        ({**PAXOS, "cluster.preferred_leaders": "0,5"}, "0, 1, 2, 3, 4"),
        ({**PAXOS, "cluster.preferred_leaders": "-1"}, "separated by commas"),
    ],
)
# It checks more where the extras are installed.
@pytest.mark.long
def test_unsafe_or_meaningless_settings_create_no_cluster(
    tmp_path: Path, settings: dict[str, object], said: str
) -> None:
    up = ["up", "--masters", "5", "--dir", tmp_path]
    on_ray = [[*up, "--ray"]] if find_spec("ray") else []
    for words in (["init", tmp_path, *FIVE], up, *on_ray):
        (line,) = command("cluster", *words, *sets(settings), status=2).splitlines()
        assert said in line
        assert not (tmp_path / "cluster.json").exists()


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        (RAFT, ["raft; commit quorum 3 and election quorum 3 of 5", "2 followers may", ": 2 may be", "2 lost disks"]),
        (
            FLEXIBLE,
            ["paxos; commit quorum 2 and election quorum 4 of 5", "3 followers may", ": 1 may be", "1 lost disk"],
        ),
    ],
)
def test_init_states_the_failures_that_quorums_survive(
    tmp_path: Path, settings: dict[str, object], said: list[str]
) -> None:
    lines = command("cluster", "init", tmp_path, *FIVE, *sets(settings)).splitlines()
    assert all(text in line for text, line in zip(said, lines[:4], strict=True)), lines


@pytest.mark.parametrize(
    ("before", "after"), [('consensus = "paxos"', 'consensus = "raft"'), ("commit_quorum = 2", "commit_quorum = 3")]
)
def test_settings_that_contradict_the_record_are_refused(tmp_path: Path, before: str, after: str) -> None:
    five_masters(tmp_path, FLEXIBLE)
    file = tmp_path / "cluster.toml"
    file.write_text(file.read_text().replace(before, after))
    for words in (["cluster", "up"], ["masters", "add"], ["masters", "recover", "--yes"]):
        (line,) = command(*words, "--dir", tmp_path, status=2).splitlines()
        assert "when the cluster was created" in line


def test_restore_and_recovery_keep_the_rules(tmp_path: Path) -> None:
    recovery = Recovery(five_masters(tmp_path / "old", FLEXIBLE).path)
    backup = recovery.backup()
    settings = parse_settings(backup.about.settings, "backup")
    restore_cluster(backup, "backup", tmp_path / "new", settings, workers=0, now_ms=1 << 41)
    recovery.make_new_group(1 << 41)
    for name in ("old", "new"):
        assert ClusterDir.read(tmp_path / name).file.rules == GroupRules("paxos", 2)
        assert read_identity(str(tmp_path / name / "master-4")).rules == GroupRules("paxos", 2)


def test_restore_records_the_number_of_workers(tmp_path: Path) -> None:
    """`cluster up` adds workers until there are as many as the settings say."""
    five_masters(tmp_path / "old", {**PAXOS, "cluster.workers": 3})
    command("masters", "backup", tmp_path / "backup", "--offline", "--dir", tmp_path / "old")
    command("masters", "restore", tmp_path / "backup", "--workers", 1, "--dir", tmp_path / "new")
    restored = ClusterDir.read(tmp_path / "new")
    assert len(restored.file.workers) == restored.settings().cluster.workers == 1


@pytest.mark.parametrize(
    ("settings", "lost", "is_complete"), [(PAXOS, 2, True), (FLEXIBLE, 1, True), (FLEXIBLE, 2, False)]
)
def test_recovery_is_complete_only_with_an_election_quorum(
    tmp_path: Path, settings: dict[str, object], lost: int, is_complete: bool
) -> None:
    five_masters(tmp_path, settings)
    for master_id in range(lost):
        shutil.rmtree(tmp_path / f"master-{master_id}")
    assert Recovery(tmp_path).has_quorum == is_complete


def test_recovery_does_not_rely_on_an_uncommitted_removal(tmp_path: Path) -> None:
    """Three of the four remaining voters survive, but the fourth and the removed one may have committed more."""
    cluster = five_masters(tmp_path, FLEXIBLE)
    store = LogStore.open(str(tmp_path / "master-0"), ConsensusSettings())
    removal = config_entry(store.log.last_index + 1, 2, Configuration(cluster.initial_members()[:4]))
    store.write(SaveRequest(HardState(2, None, 1), (removal,)))
    store.close()
    for master_id in (3, 4):
        shutil.rmtree(tmp_path / f"master-{master_id}")
    assert not Recovery(tmp_path).has_quorum
