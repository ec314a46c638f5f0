"""Contract tests for the store operations that publication relies on: real servers, fakes and fsspec's memory store."""

from collections.abc import Iterator
from typing import Any

import pytest

from jobrunner.client.submission.input_check import check_directories
from jobrunner.commit.object_store.checks import check_store_output
from jobrunner.data.formats.binary.whole_files import new_file
from jobrunner.data.storage.capabilities import open_store, probe
from jobrunner.data.storage.filesystem import InputChanged, open_input, stat_input
from jobrunner.data.storage.globs import ListingOptions
from jobrunner.data.storage.listing import list_inputs
from jobrunner.data.storage.object_store import GenericStore, ManifestStore, ObjectStore
from jobrunner.support.errors import SpecError, StagingGone
from jobrunner.support.ids import job_id_from_number
from tests.support.commits.commit_fixtures import prepare, run_job
from tests.support.stores.azure import new_azure_clients
from tests.support.stores.fakes import FakeStore
from tests.support.stores.gcs_server import gcs_store
from tests.support.stores.jobs import expected, files, make_commit, seen_by_readers
from tests.support.stores.servers import StoreServer

NAMES = [
    "fake multipart", "fake move", "fake manifest", "seaweed", "amazon", "moto", "gcs", "azurite", "memory", "kept",
    pytest.param("azure", marks=pytest.mark.extended),
]  # fmt: skip


@pytest.fixture(params=NAMES)
def store(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[ObjectStore]:
    name = request.param
    monkeypatch.setattr("jobrunner.data.storage.retries.TRIES_MAX", 2)
    if name.startswith("fake"):
        yield FakeStore(name.split()[1])
    elif name in ("seaweed", "amazon", "moto", "kept"):
        server: StoreServer = request.getfixturevalue("amazon_server" if name == "kept" else f"{name}_server")
        for variable, value in server.env.items():
            monkeypatch.setenv(variable, value)
        found = open_store("s3://test/x")[0]
        yield ManifestStore(found) if name == "kept" else found
    elif name == "gcs":
        with gcs_store() as found:
            yield found
    elif name in ("azurite", "azure"):
        for variable, value in request.getfixturevalue(f"{name}_server").env.items():
            monkeypatch.setenv(variable, value)
        with new_azure_clients():
            yield open_store("abfs://test/x")[0]
    else:
        import fsspec

        yield GenericStore(fsspec.filesystem("memory"), "memory")


@pytest.fixture
def path(request: pytest.FixtureRequest) -> str:
    """A unique path per test."""
    return f"test/{abs(hash(request.node.name))}/out"


@pytest.fixture
def consumed(request: pytest.FixtureRequest) -> type[OSError]:
    """The error for a staged file that is gone. moto answers with 500 instead of 404."""
    return OSError if "moto" in request.node.name else FileNotFoundError


def test_create_is_exclusive_and_readable(store: ObjectStore, path: str) -> None:
    """This backs up the path lock, and is how a lost response is resolved."""
    assert store.create(f"{path}/a", b"first") and not store.create(f"{path}/a", b"second")
    assert store.read(f"{path}/a")[0] == b"first"
    head = store.head(f"{path}/a")
    assert head is not None and head.bytes == 5 and store.head(f"{path}/b") is None
    with pytest.raises(FileNotFoundError):
        store.read(f"{path}/b")
    assert store.list_files(path) == [f"{path}/a"] and store.list_files(f"{path}/a") == []
    store.delete(f"{path}/a")
    store.delete(f"{path}/a")
    assert store.list_files(path) == []


def test_replace_and_delete_are_conditional_on_version(store: ObjectStore, path: str) -> None:
    """A delayed delete or replace must find a different version and have no effect."""
    if isinstance(store, GenericStore) and store.kind == "manifest":
        pytest.skip("this store does not provide the guarantee")
    store.create(path, b"one")
    version = store.read(path)[1]
    assert store.replace(path, b"two", version) and not store.replace(path, b"three", version)
    assert not store.delete_version(path, version) and store.read(path)[0] == b"two"
    assert store.delete_version(path, store.read(path)[1]) and store.head(path) is None
    assert not store.delete_version(path, version) and not store.replace(path, b"four", version)


@pytest.mark.parametrize("size", [0, 5, 9_000_000])
def test_staged_file_is_released_once(store: ObjectStore, path: str, size: int, consumed: type[OSError]) -> None:
    """The file appears atomically, and a delayed release or one after withdrawal does not resurrect it."""
    target, source = f"{path}/part", f"{path}/_stage/part"
    sink = store.stage(target, source, {"jr-job": "j"})
    sink.write(memoryview(b"x" * size))
    sink.sync()
    sink.close()
    assert store.head(target) is None
    assert store.release(sink.staged)
    if store.kind == "manifest":
        assert store.read(source)[0] == b"x" * size
        return
    head = store.head(target)
    assert head is not None and (head.bytes, head.metadata) == (size, {"jr-job": "j"})
    # Cleanup also withdraws winners.
    store.withdraw(sink.staged)
    assert store.head(target) is not None
    store.delete(target)
    with pytest.raises(consumed):
        store.release(sink.staged)
    assert store.head(target) is None and store.list_files(path) == []


def test_withdrawn_file_cannot_be_released(store: ObjectStore, path: str, consumed: type[OSError]) -> None:
    """Neither a stale losing attempt nor a retracted job may become visible."""
    target = f"{path}/_SUCCESS"
    reserved = store.reserve(target, f"{path}/_stage/SUCCESS", {"jr-job": "j"})
    if not store.can_withdraw:
        return

    staged = store.fill(target, reserved, b"content")
    assert store.fill(target, reserved, b"content").source == staged.source
    store.put(target, b"foreign")
    assert not store.release(staged, if_absent=True) and store.read(target)[0] == b"foreign"
    store.delete(target)
    # On Amazon S3, the delete has outranked that upload.
    store.withdraw(staged)
    staged = store.fill(target, store.reserve(target, f"{path}/_stage/SUCCESS", {"jr-job": "j"}), b"content")
    assert store.release(staged, if_absent=True) and store.read(target)[0] == b"content"

    again = store.reserve(target, f"{path}/_stage/SUCCESS", {"jr-job": "j"})
    store.delete(target)
    filled = store.fill(target, again, b"content")
    store.withdraw(filled)
    store.withdraw(filled)

    with pytest.raises(consumed):
        store.release(filled, if_absent=True)
    with pytest.raises(consumed):
        store.fill(target, again, b"content")
    assert store.head(target) is None


def test_probe_detects_capabilities_and_cleans_up(store: ObjectStore, path: str) -> None:
    """The result determines the guarantees reported to the user before the job starts."""
    if isinstance(store, ManifestStore):
        pytest.skip("the probe applies to the underlying store")
    promises = probe(store, f"{path}/probe")
    assert promises.kind == store.kind and promises.create
    assert promises.swap or isinstance(store, GenericStore)
    assert store.list_files(path) == []


@pytest.mark.ci_cases("fake*", "amazon", "gcs", "azurite", "memory")
def test_successive_jobs_commit_to_same_output(store: ObjectStore, path: str) -> None:
    """Runs two full commits on each store and checks that no staging files remain."""
    can_swap = not isinstance(store, GenericStore) or store.kind == "move"
    first = make_commit(store, 1, path=path)
    winners = prepare(first, 3)
    assert seen_by_readers(store, path) is None
    first.publish(winners)
    first.publish(winners)
    first.clean_up()
    assert seen_by_readers(store, path) == expected(first, 3)
    if can_swap:
        second = make_commit(store, 2, path=path)
        run_job(second, 2)
        with pytest.raises(StagingGone):
            first.publish(winners)
        first.clean_up()
        assert seen_by_readers(store, path) == expected(second, 2)
        assert len(files(store, path)) == 3


@pytest.mark.parametrize("server", ["seaweed_server", "moto_server"])
@pytest.mark.ci_cases("seaweed_server")
def test_inputs_are_listed_range_read_and_checked_for_changes(
    server: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Input is read in 4 MiB ranges, and a file modified during a job is detected by its ETag."""
    for variable, value in request.getfixturevalue(server).env.items():
        monkeypatch.setenv(variable, value)
    store = open_store("s3://test/in")[0]
    data = bytes(range(256)) * 40_000
    for name in ("b.txt", "a/c.txt", "_hidden/d.txt", "a/.e"):
        store.put(f"test/in/{name}", data)
    listed = list_inputs(["s3a://test/in/", "s3://test/in/*.txt"]).files
    assert [file.url for file in listed] == ["s3://test/in/a/c.txt", "s3://test/in/b.txt"]
    assert listed[0].bytes == len(data) and listed[0].etag
    with open_input(listed[0].url) as file:
        file.seek(5_000_000)
        assert file.read(10) == data[5_000_000:5_000_010]
        file.seek(0)
        assert b"".join(iter(lambda: file.read(1 << 20), b"")) == data
    store.put("test/in/b.txt", data[1:] + b"x")
    assert stat_input("s3://test/in/b.txt").etag != listed[1].etag
    with pytest.raises(SpecError, match=r"s3://test/nowhere.*No such file"):
        list_inputs(["s3://test/nowhere", "s3://test/in"])


def test_objects_are_records_but_folder_markers_are_not(
    seaweed_server: StoreServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable, value in seaweed_server.env.items():
        monkeypatch.setenv(variable, value)
    store, data = open_store("s3://test/records")[0], bytes(range(256)) * 20_000
    store.put("test/records/a/large", data)
    store.put("test/records/empty", b"")
    for marker in ("a/", "none/", "a_$folder$"):
        store.put(f"test/records/{marker}", b"")
    large, empty = map(new_file, list_inputs(["s3://test/records"], ListingOptions(as_records=True)).files)
    assert (large.read(), empty.read(), empty.path) == (data, b"", "s3://test/records/empty")
    with large.open() as file:
        assert file.seek(-3, 2) and file.read() == data[-3:]
    store.put("test/records/a/large", data[::-1])
    with pytest.raises(InputChanged, match="s3://test/records/a/large"):
        large.read()


def test_input_directories_are_checked_on_s3(seaweed_server: StoreServer, monkeypatch: pytest.MonkeyPatch) -> None:
    for variable, value in seaweed_server.env.items():
        monkeypatch.setenv(variable, value)
    store, path = open_store("s3://test/checked")
    for name in ("delta/_delta_log/0.json", "delta/day=1/a", "ice/metadata/v1.metadata.json", "ice/data/a"):
        store.put(f"{path}/{name}", b"x")
    for way in ("delta", "delta/day=1", "d*/*/a", "ice/data"):
        with pytest.raises(SpecError, match=r"(Delta|Iceberg) table"):
            check_directories(list_inputs([f"s3://{path}/{way}"]), refuses=True)
    for name, kind in (("released", store), ("kept", ManifestStore(store))):
        run_job(make_commit(kind, 1, path=f"{path}/{name}"))
        _, second = check_directories(list_inputs([f"s3://{path}/{name}"]), refuses=True).files
        store.delete(second.url.removeprefix("s3://"))
        with pytest.raises(SpecError, match=r"part-00001\.txt is missing"):
            check_directories(list_inputs([f"s3://{path}/{name}"]), refuses=True)


def test_upload_listing_is_paginated(seaweed_server: StoreServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """SeaweedFS identifies the next page by upload id alone, without a key marker."""
    for variable, value in seaweed_server.env.items():
        monkeypatch.setenv(variable, value)
    store, path = open_store("s3://test/pages")
    reserved = [store.reserve(f"{path}/{number}", "", {}) for number in range(5)]
    send, pages = store._request, []

    def with_small_pages(operation: str, bucket: str, **query: str) -> Any:
        pages.append(operation)
        return send(operation, bucket, **query, MaxUploads=2)

    monkeypatch.setattr(store, "_request", with_small_pages)
    assert sorted(upload.source for upload in store.uploads(path)) == sorted(reserved)
    assert len(pages) >= 3

    def without_marker(operation: str, bucket: str, **query: str) -> Any:
        return with_small_pages(operation, bucket, Prefix=query["Prefix"])

    monkeypatch.setattr(store, "_request", without_marker)
    with pytest.raises(OSError, match="repeats a page"):
        store.uploads(path)


@pytest.mark.extended
def test_glob_matches_entries_after_large_directory(
    seaweed_server: StoreServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SeaweedFS 4.18 ends the listing of the prefix `logs` with logs/: the job would commit without logs2/."""
    for variable, value in seaweed_server.env.items():
        monkeypatch.setenv(variable, value)
    store, path = open_store("s3://test/large")
    wanted = ["logs/a.csv", "logs2/a.csv"]
    for name in [*wanted, "log/a.csv", *(f"logs/{number}" for number in range(1000))]:
        store.put(f"{path}/{name}", b"")
    listed = list_inputs([f"s3://{path}/logs*/**/*.csv"]).files
    assert [file.url for file in listed] == [f"s3://{path}/{name}" for name in wanted]


def test_invalid_output_gives_one_line_error(seaweed_server: StoreServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error comes before the job starts and contains no password or traceback."""
    for variable, value in seaweed_server.env.items():
        monkeypatch.setenv(variable, value)
    store = open_store("s3://test/wrong")[0]
    store.put("test/wrong/mine.csv", b"x")
    run_job(make_commit(store, 7, path="test/right"))
    for url, words in (
        ("s3://test", "a whole bucket"),
        ("s3://test/a/../b", "component"),
        ("s3://user:hunter2@test/x", r"user:\*\*\*@test"),
        ("s3://test/wrong", "is not empty .mine.csv"),
        ("s3://test/right", f"exists .the output of {job_id_from_number(7)}"),
    ):
        with pytest.raises(SpecError, match=words) as caught:
            check_store_output(url, "error")
        assert "hunter2" not in str(caught.value) and "\n" not in str(caught.value)
    with pytest.raises(SpecError, match="inside the input"):
        check_store_output("s3://test/in/out", "error", ["s3a://test/in"])
    target = check_store_output("s3a://test/right/", "overwrite")
    assert (target.url, target.commit, target.can_swap) == ("s3://test/right", "multipart", True)
