"""Every renamed public name still works under its old name, as CHANGELOG.md promises."""

import json
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import typer

from jobrunner import Client, JobHandle, SpecError
from jobrunner.cli.app import make_app
from jobrunner.protocol.client import ExternalLockStatus, JobState
from jobrunner.protocol.values import ResourceRequest
from jobrunner.protocol.views import job_view
from jobrunner.spec.load import load_settings
from jobrunner.spec.settings_file import dump_toml, parse_settings
from jobrunner.testing import LocalCluster
from jobrunner.web.metrics import _Collected, counter
from jobrunner.web.rest import TABLE
from tests.support.cli_fakes import JOB, status_of

SETTINGS = [
    ("attempt.faults_max", "attempt.failures_max", 7),
    ("limits.piece_bytes", "limits.chunk_bytes", 5000),
    ("limits.reach_timeout_ms", "limits.connect_timeout_ms", 700),
    ("locks.unanswered_max", "locks.unacknowledged_max", 7),
    ("notify.chat.page", "notify.chat.ui_url", "https://jobs"),
    ("output.guard", "output.external_lock", "etcd://host/jobs"),
    ("output.publish_tries_max", "output.publish_attempts_max", 7),
    ("raft.snapshot_piece_bytes", "raft.snapshot_chunk_bytes", 5000),
    ("ray.leave_ms", "ray.drain_margin_ms", 7),
    ("session.beat_ms", "session.heartbeat_ms", 70),
    ("session.beats_per_s_max", "session.heartbeats_per_s_max", 7),
]
SINK = {"notify.chat.url": "https://chat"}


def toml_of(values: dict[str, Any]) -> str:
    return "".join(f"{path} = {json.dumps(value)}\n" for path, value in {**SINK, **values}.items())


@pytest.mark.parametrize(("old", "new", "value"), SETTINGS, ids=[old for old, _, _ in SETTINGS])
def test_old_setting_name_works_in_every_source(tmp_path: Path, old: str, new: str, value: int | str) -> None:
    def from_flags(values: dict[str, Any]) -> Any:
        return load_settings(None, [f"{path}={one}" for path, one in {**SINK, **values}.items()], {})

    def from_environment(values: dict[str, Any]) -> Any:
        variables = {path.replace(".", "__").upper(): str(one) for path, one in {**SINK, **values}.items()}
        return load_settings(None, [], {f"JOBRUNNER_{name}": one for name, one in variables.items()})

    def from_file(values: dict[str, Any]) -> Any:
        (tmp_path / "settings.toml").write_text(toml_of(values))
        return load_settings(tmp_path / "settings.toml", [], {})

    def from_cluster_file(values: dict[str, Any]) -> Any:
        return parse_settings(toml_of(values), "cluster.toml")

    expected = from_cluster_file({new: value})
    assert expected != from_cluster_file({})
    for load in (from_flags, from_environment, from_file, from_cluster_file):
        assert load({old: value}) == expected
        with pytest.raises(SpecError, match=rf"{new} \(.*\): found both"):
            load({old: value, new: value})

    stored = tomllib.loads(dump_toml(expected))
    for part in old.split("."):
        stored = stored[part]
    assert stored == value, "older versions know only the old name"


def test_flag_overrides_old_name_in_file(tmp_path: Path) -> None:
    (tmp_path / "settings.toml").write_text("attempt.faults_max = 2\nsession.beat_ms = 1")
    with pytest.raises(SpecError, match=r"session.heartbeat_ms \(.*settings.toml\): found 1,"):
        load_settings(tmp_path / "settings.toml", [], {})
    settings = load_settings(tmp_path / "settings.toml", ["attempt.failures_max=9", "session.heartbeat_ms=50"], {})
    assert settings.attempt.failures_max == 9


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("story cluster", "history cluster"),
        ("jobs --reach-timeout 3", "jobs --connect-timeout 3"),
        ("masters add --slot 4", "masters add --id 4"),
    ],
)
def test_old_command_line_is_parsed_like_the_new_one(old: str, new: str) -> None:
    def parse(line: str) -> tuple[str, dict[str, Any]]:
        command: Any = typer.main.get_command(make_app())
        words = line.split()
        while hasattr(command, "commands"):
            command = command.commands[words.pop(0)]
        return command.help, command.make_context("jobrunner", words).params

    assert parse(old) == parse(new)


def test_old_python_names_work() -> None:
    assert (Client.chronicle, JobHandle.story) == (Client.cluster_history, JobHandle.history)

    statuses = [msgspec.structs.replace(status_of(JobState.FAILED), cleaned_up=done) for done in (False, True)]
    connection: Any = SimpleNamespace(call=lambda *_, **__: statuses.pop(0))
    handle: Any = JobHandle(connection, JOB)
    assert handle.ended(tidy=True).cleaned_up
    with pytest.raises(TypeError, match="cleanup"):
        handle.ended(tidy=True, cleanup=False)

    cluster: Any = SimpleNamespace(cluster=SimpleNamespace(master=lambda id: id), _send=lambda daemon, _: daemon)
    assert LocalCluster.kill_master(cluster, slot=2) == 2  # type: ignore[call-arg]


@pytest.mark.parametrize("path", ["/jobs/j-1/{}", "/cluster/{}"])
def test_old_route_has_the_same_handler(path: str) -> None:
    found = TABLE.find(path.format("story"))
    assert found[0] and found == TABLE.find(path.format("history"))


def test_old_json_fields_alias_new_ones() -> None:
    lock = ExternalLockStatus("out", "etcd://host", "held", 0)
    status = msgspec.structs.replace(
        status_of(JobState.FAILED), not_promised=("no replace",), resources=ResourceRequest(gpus=1), lock=lock
    )
    job = msgspec.to_builtins(job_view(status))
    assert job["not_promised"] == job["warnings"] == ("no replace",)
    assert job["needs"] == job["resources"] and job["needs"]["gpus"] == 1
    assert job["lock"]["guard"] == job["lock"]["service"] == "etcd://host"


def test_renamed_metric_is_also_exported_under_its_old_name() -> None:
    metrics = _Collected([counter("notifications_failed", "", {("chat",): 3}, ("sink",))]).collect()
    samples = {one.name: (one.labels, one.value) for metric in metrics for one in metric.samples}
    assert samples["jobrunner_notices_failed_total"] == ({"sink": "chat"}, 3)
    assert samples["jobrunner_notifications_failed_total"] == ({"sink": "chat"}, 3)
