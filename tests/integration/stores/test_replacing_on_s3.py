"""Replacing a directory under the rules of Amazon S3, where deleting _SUCCESS outranks earlier uploads of it."""

import json
import uuid

import pytest

import jobrunner as jr
from jobrunner.commit.object_store.committer import ObjectStoreCommitter
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.data.storage.capabilities import open_store
from jobrunner.data.storage.object_store import ObjectStore
from jobrunner.protocol.worker import Winners
from jobrunner.support.errors import CommitRefused, SpecError
from tests.support.commits.actors import Killed
from tests.support.commits.commit_fixtures import open_location, prepare, run_job
from tests.support.stores.jobs import expected, files, make_commit, seen_by_readers
from tests.support.stores.servers import StoreServer


@pytest.fixture
def store(amazon_server: StoreServer, monkeypatch: pytest.MonkeyPatch, no_credentials: None) -> ObjectStore:
    for name, value in amazon_server.env.items():
        monkeypatch.setenv(name, value)
    return open_store("s3://test/out")[0]


@pytest.fixture
def path() -> str:
    return f"test/{uuid.uuid4().hex}/out"


@pytest.mark.parametrize("commit", ["multipart", "manifest"])
@pytest.mark.ci_cases("multipart")
def test_each_run_replaces_the_last(store: ObjectStore, path: str, commit: str) -> None:
    for days in ([1, 2], [2, 3], [3]):
        rows = [{"day": day, "days": len(days)} for day in days]
        options = {"mode": "overwrite", "inline": True, "settings": {"output.commit": commit}}
        jr.from_items(rows).write_json(f"s3://{path}", **options)
        assert sorted(jr.open_output(f"s3://{path}"), key=str) == rows
    assert store.uploads(path) == []


def stop_before_success(commit: ObjectStoreCommitter, winners: Winners) -> None:
    """Publish until the old _SUCCESS is deleted and the parts are released, and die before the next upload begins."""

    def die(*_: object) -> str:
        raise Killed

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(commit.store, "reserve", die)
        with pytest.raises(Killed):
            commit.publish(winners)


def test_recover_finishes_a_commit_whose_reservation_is_outranked(store: ObjectStore, path: str) -> None:
    run_job(make_commit(store, 1, path=path), 3)
    stuck = make_commit(store, 2, path=path)
    stop_before_success(stuck, prepare(stuck))
    # Not every version writes this field.
    marker = json.loads(store.read(stuck.paths.marker)[0])
    del marker["predecessor"]
    store.put(stuck.paths.marker, json.dumps(marker).encode())
    with pytest.raises(SpecError, match="jobrunner recover"):
        jr.from_items(["tea"]).write_text(f"s3://{path}", mode="overwrite", inline=True)

    assert [result.outcome for result in open_location(f"s3://{path}").recover()] == [RecoveryOutcome.PUBLISHED]
    assert seen_by_readers(store, path) == expected(stuck)
    assert len(files(store, path)) == 3 and store.uploads(path) == []


@pytest.mark.parametrize("paused_before", ["reserve", "release"])
def test_publisher_that_resumes_after_a_retraction_writes_nothing(
    store: ObjectStore, path: str, paused_before: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is no old _SUCCESS to restore, so only the fence stops the publisher."""
    commit = make_commit(store, path=path)
    winners = prepare(commit)
    send = getattr(store, paused_before)
    outcomes = []

    def send_late(subject: object, *arguments: object, **options: object) -> object:
        if "_SUCCESS" in str(subject):
            outcomes.append(commit.retract())
        return send(subject, *arguments, **options)

    monkeypatch.setattr(store, paused_before, send_late)
    with pytest.raises(CommitRefused, match="nothing was published"):
        commit.publish(winners)
    assert outcomes == ["withdrawn"]
    assert seen_by_readers(store, path) is None and store.uploads(path) == []
