"""Two clusters that share only a real S3 server race to publish the same output, and exactly one wins.

The publishers run as threads, and a proxy delays individual requests.
"""

import threading
from collections.abc import Iterator

import pytest

from jobrunner.commit.object_store.checks import caveats, check_store_output
from jobrunner.commit.object_store.committer import ObjectStoreCommitter
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.data.storage.capabilities import probe
from jobrunner.data.storage.object_store import ObjectStore
from jobrunner.data.storage.s3 import S3Store
from jobrunner.data.storage.s3_filesystem import S3FileSystem
from jobrunner.protocol.worker import Winners
from jobrunner.support.errors import CommitRefused, CorruptData, SpecError, StagingGone
from tests.support.commits.commit_fixtures import open_location, prepare, run_job
from tests.support.stores.jobs import expected, files, make_commit, seen_by_readers
from tests.support.stores.proxy import Handler, Held, Matches, Proxy, proxy_before
from tests.support.stores.servers import KEY, SECRET, StoreServer

# Without the lock, both win in a third of the rounds.
ROUNDS = 12


def store_at(endpoint: str, kind: type[S3Store] = S3Store) -> ObjectStore:
    """Return a separate client with its own connections."""
    return kind(S3FileSystem(key=KEY, secret=SECRET, endpoint_url=endpoint, config_kwargs={"read_timeout": 90}))


@pytest.fixture
def store(amazon_server: StoreServer) -> ObjectStore:
    return store_at(amazon_server.endpoint)


@pytest.fixture
def slow(amazon_server: StoreServer) -> Iterator[tuple[ObjectStore, Proxy]]:
    """The same server behind a proxy."""
    with proxy_before(amazon_server.endpoint) as (endpoint, proxy):
        yield store_at(endpoint), proxy


class Publisher:
    """Another cluster's worker, publishing in a thread."""

    def __init__(self, commit: ObjectStoreCommitter, winners: Winners) -> None:
        self.error: Exception | None = None
        self._commit, self._winners = commit, winners
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            self._commit.publish(self._winners)
        except (CommitRefused, CorruptData, StagingGone) as error:
            self.error = error

    def end(self) -> Exception | None:
        self._thread.join(90)
        assert not self._thread.is_alive()
        return self.error


def completes(path: str) -> Matches:
    """Match the request that completes an upload to `path`."""
    return lambda request: (
        request.command == "POST" and request.path.split("?")[0].endswith(path) and ("uploadId=" in request.path)
    )


def test_exactly_one_of_two_concurrent_clusters_publishes(seaweed_server: StoreServer) -> None:
    """SeaweedFS 4.48 returns 200 for both of two concurrent conditional completions, so both jobs could commit."""
    store, other = store_at(seaweed_server.endpoint), store_at(seaweed_server.endpoint)
    for number in range(ROUNDS):
        path = f"test/at-once/{number}/out"
        commits = [make_commit(each, 1 + n, path=path, mode="error") for n, each in enumerate((store, other))]
        winners = [prepare(commit, 1) for commit in commits]
        publishers = [Publisher(*each) for each in zip(commits, winners, strict=True)]
        won = [commit for commit, publisher in zip(commits, publishers, strict=True) if publisher.end() is None]
        assert len(won) == 1, number
        for commit in commits:
            if commit not in won:
                assert commit.retract() == "withdrawn"
            commit.clean_up()
        assert seen_by_readers(store, path) == expected(won[0], 1)
        assert len(files(store, path)) == 2


def test_delayed_completion_from_other_cluster_overwrites_no_committed_part(
    store: ObjectStore, slow: tuple[ObjectStore, Proxy]
) -> None:
    """Parts are completed unconditionally, so a committed output could otherwise contain another job's part."""
    path = "test/late-part/out"
    late = make_commit(slow[0], 1, path=path, mode="error")
    held = slow[1].hold(completes("part-00000.txt"))
    publisher = Publisher(late, prepare(late, 1))
    held.wait()
    second = make_commit(store, 2, path=path, mode="error")
    with pytest.raises(CommitRefused, match="is publishing there"):
        second.publish(prepare(second, 1))
    assert second.retract() == "withdrawn"
    second.clean_up()
    held.let_go.set()
    assert publisher.end() is None
    late.clean_up()
    assert seen_by_readers(store, path) == expected(late, 1) and len(files(store, path)) == 2


@pytest.mark.parametrize("name", ["part-00000.txt", "_SUCCESS"])
def test_delayed_request_of_failed_job_has_no_effect(
    store: ObjectStore, slow: tuple[ObjectStore, Proxy], name: str
) -> None:
    """The request arrives after the job was aborted, when the output is absent or belongs to another job."""
    path = f"test/failed/{name}/out"
    failed = make_commit(slow[0], 1, path=path, mode="error")
    held = slow[1].hold(completes(name))
    publisher = Publisher(failed, prepare(failed))
    held.wait()
    again = make_commit(store, 1, path=path, mode="error")
    assert again.retract() == "withdrawn"
    again.clean_up()
    assert files(store, path) == []
    second = make_commit(store, 2, path=path, mode="error")
    if name != "_SUCCESS":
        run_job(second)
    held.let_go.set()
    assert held.answered.wait(60) and held.status == 404
    assert isinstance(publisher.end(), StagingGone)
    if name == "_SUCCESS":
        assert files(store, path) == []
        run_job(second)
    assert seen_by_readers(store, path) == expected(second) and len(files(store, path)) == 3


def test_publisher_of_superseded_job_deletes_nothing(store: ObjectStore, slow: tuple[ObjectStore, Proxy]) -> None:
    """Its cluster died before cleanup, and it must not replace the next job's output."""
    path = "test/replaced/out"
    commit = make_commit(store, 1, path=path)
    winners = prepare(commit)
    commit.publish(winners)
    second = make_commit(store, 2, path=path)
    run_job(second)
    with pytest.raises(CommitRefused):
        commit.publish(winners)
    assert seen_by_readers(store, path) == expected(second)


def test_unfinished_publication_of_lost_cluster_must_be_recovered_first(
    store: ObjectStore, slow: tuple[ObjectStore, Proxy], amazon_server: StoreServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A dead publisher is indistinguishable from a slow one, so the error explains how to recover."""
    for variable, value in amazon_server.env.items():
        monkeypatch.setenv(variable, value)
    path = "test/lost/out"
    lost = make_commit(slow[0], 1, path=path, mode="error")
    held: Held = slow[1].hold(completes("part-00001.txt"))
    publisher = Publisher(lost, prepare(lost))
    held.wait()
    with pytest.raises(SpecError, match=f"{lost.paths.job} is publishing there.*`jobrunner recover s3://{path}`"):
        check_store_output(f"s3://{path}", "overwrite")
    assert [one.outcome for one in open_location(f"s3://{path}").recover()] == [RecoveryOutcome.PUBLISHED]
    held.let_go.set()
    publisher.end()
    assert seen_by_readers(store, path) == expected(lost) and len(files(store, path)) == 3
    assert check_store_output(f"s3://{path}", "overwrite").can_swap


def refuses_conditions(request: object) -> bool:
    headers = request.headers  # type: ignore[attr-defined]
    return "If-None-Match" in headers or "If-Match" in headers


def test_server_that_rejects_conditions_is_detected_and_usable(slow: tuple[ObjectStore, Proxy]) -> None:
    """Some servers return 501 instead of ignoring the header, which must not fail the job after all its work."""
    store, proxy = slow
    proxy.refuses = refuses_conditions
    promises = probe(store, "test/refusing/probe")
    assert (promises.kind, promises.create, promises.swap, promises.withdraw) == ("multipart", False, False, True)
    assert any("conditional" in text for text in caveats(promises))
    commit = make_commit(store, 1, path="test/refusing/out", mode="error", conditions=False)
    run_job(commit)
    assert seen_by_readers(store, "test/refusing/out") == expected(commit)


@pytest.mark.extended
def test_probe_races_two_publishers_for_lock(slow: tuple[ObjectStore, Proxy]) -> None:
    """SeaweedFS 4.48 accepts two concurrent completions, but only the lock holder ever sends one."""
    store, proxy = slow
    both_sent = threading.Barrier(2, timeout=60)
    sent: list[str] = []

    def watch(request: Handler) -> bool:
        path = request.path.split("?")[0]
        if request.command == "PUT" and path.endswith(".lock"):
            sent.append("lock")
            if sent.count("lock") <= 2:
                both_sent.wait()
        return False

    proxy.refuses = watch
    for number in range(ROUNDS):
        sent.clear()
        found = probe(store, f"test/race/{number}/probe")
        assert (found.kind, found.create, found.withdraw) == ("multipart", True, True)
        assert sent == ["lock", "lock"]
        assert store.list_files(f"test/race/{number}") == [] and store.uploads(f"test/race/{number}") == []


def test_probe_detects_store_that_grants_lock_twice(amazon_server: StoreServer) -> None:
    """Whether both completions then succeed depends on timing, so the probe must rely on the lock alone."""

    class ChecksFirst(S3Store):
        def create(self, path: str, data: bytes) -> bool:
            is_absent = self.head(path) is None
            if path.endswith(".lock"):
                both_checked.wait()
            if is_absent:
                self.put(path, data)
            return is_absent

    both_checked = threading.Barrier(2, timeout=60)
    store = store_at(amazon_server.endpoint, ChecksFirst)
    for number in range(ROUNDS):
        found = probe(store, f"test/hasty/{number}/probe")
        assert (found.create, found.swap) == (False, False)
        assert store.list_files(f"test/hasty/{number}") == []
