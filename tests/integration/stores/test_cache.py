"""A cache of answers on S3, GCS and Azure."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.dataset.api.any_source import dataset_at
from jobrunner.dataset.cache.directory import Directory
from jobrunner.dataset.cache.encoding import key_of
from jobrunner.dataset.cache.store import Store
from jobrunner.support.errors import NonRetryableError
from tests.support.stores.azure import new_azure_clients

SERVERS = {"s3": "seaweed_server", "gs": "fake_gcs_server", "abfs": "azurite_server"}


@pytest.fixture(params=SERVERS)
def url(request: pytest.FixtureRequest, no_credentials: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    for name, value in request.getfixturevalue(SERVERS[request.param]).env.items():
        monkeypatch.setenv(name, value)
    with ExitStack() as stack:
        if request.param == "abfs":
            stack.enter_context(new_azure_clients())
        yield f"{request.param}://test/cache-{os.urandom(4).hex()}"


def test_files_are_merged_found_and_checked(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = {key_of((number,)): bytes(100) + b"%d" % number for number in range(8_000)}
    with closing(Store(url)) as store:
        store.start_writing()
        for start in range(4):
            for key, answer in list(answers.items())[start::4]:
                store.add(key, answer)
            store.flush()
        stale_listings = [Directory(url).sizes()]
    (name,) = Directory(url).sizes()

    sizes = Directory.sizes
    monkeypatch.setattr(Directory, "sizes", lambda self: stale_listings.pop() if stale_listings else sizes(self))
    assert Store(url).look_up(sorted([*answers, bytes(16)])) == answers

    Directory(url).write(name, Directory(url).read(name).replace(bytes(100), b"?" * 100, 1))
    with pytest.raises(NonRetryableError, match=f"{url}/{name} is damaged"):
        Store(url).look_up(sorted(answers))


def double(number: int) -> int:
    with open("calls", "a") as calls:
        calls.write(".")
    return 2 * number


@pytest.mark.ci_cases("s3")
def test_second_job_pays_only_for_new_rows(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for count in (3, 5):
        assert jr.from_items(range(count)).map(double, cache=url).collect(inline=True) == [*range(0, 2 * count, 2)]
        assert len(Path("calls").read_text()) == count
    assert sorted(row["answer"] for row in dataset_at(url, rows_min=10).collect()) == [0, 2, 4, 6, 8]
