"""A rolling upgrade of real masters, to a made-up version that supports the next feature level."""

import os
import subprocess
import sys
from pathlib import Path

from jobrunner.master.group.backup import decode_backup, state_of
from jobrunner.master.state.commands import LEVEL
from jobrunner.support.errors import LogTooNew
from jobrunner.support.system.portability.process_info import process_alive
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import SETTINGS, cluster_for

NEXT_VERSION = """
import sys

if "master" in sys.orig_argv:
    from jobrunner.master.state import commands

    commands.LEVEL += 1
"""


def level_of(cluster: LocalCluster) -> int:
    return state_of(decode_backup(cluster.client.backup(), "backup"), "backup").level


def stop(cluster: LocalCluster, master_id: int) -> None:
    pid = cluster.kill_master(master_id)
    wait_until(lambda: not process_alive(pid), what=f"the end of master {master_id}")


def test_level_is_raised_once_every_master_supports_it(tmp_path: Path) -> None:
    next_version = tmp_path / "next"
    next_version.mkdir()
    (next_version / "sitecustomize.py").write_text(NEXT_VERSION)
    upgraded = {"PYTHONPATH": os.pathsep.join([str(next_version), *sys.path])}
    with cluster_for(tmp_path / "cluster", SETTINGS, workers=0) as cluster:
        for master_id in (0, 1):
            stop(cluster, master_id)
            cluster.start_missing(env=upgraded)
        cluster.client.transfer(0)
        cluster.client.kv.put("key", b"before")
        assert level_of(cluster) == LEVEL

        stop(cluster, 2)
        cluster.start_missing(env=upgraded)
        wait_until(lambda: is_too_new(cluster), what="the next level")
        cluster.client.kv.put("key", b"after")

        stop(cluster, 2)
        downgraded = subprocess.run(cluster._cluster.master(2).argv, capture_output=True, text=True, check=False)
        assert downgraded.returncode == LogTooNew.exit_status, downgraded.stderr
        assert "upgrade" in downgraded.stderr
        assert cluster.client.kv.get("key").value == b"after"


def is_too_new(cluster: LocalCluster) -> bool:
    """Return whether the cluster's state has a level that this process, which is not upgraded, cannot read."""
    try:
        level_of(cluster)
    except LogTooNew:
        return True
    return False
