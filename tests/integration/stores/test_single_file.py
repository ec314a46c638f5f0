"""`single_file=True`: one file appears at once, and nothing else stays."""

import gzip
import os
import signal
import subprocess
import sys
import uuid

import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.commit.directory.file_committer import FileCommitter
from jobrunner.commit.object_store.file_committer import StoreFileCommitter
from jobrunner.data.storage.capabilities import open_store
from jobrunner.protocol.worker import CommitOutcome
from tests.support.stores.gcs_server import gcs_endpoint

ROWS = jr.from_items([{"n": 1}, {"n": 2}])
ONE = {"single_file": True, "inline": True}
STORES = ["disk", "s3", *(pytest.param(name, marks=pytest.mark.extended) for name in ("gs", "abfs"))]


class Place:
    """A directory for the file `report.csv`."""

    def __init__(self, directory):
        self.directory = directory
        self.url = f"{directory}/report.csv"

    def read(self):
        if "://" not in self.url:
            with open(self.url, "rb") as file:
                return file.read().split()
        store, path = open_store(self.url)
        return store.read(path)[0].split()

    def names(self):
        if "://" not in self.url:
            return os.listdir(self.directory)
        store, path = open_store(self.directory)
        assert not store.uploads(path)
        return [name.removeprefix(f"{path}/") for name in store.list_files(path)]


@pytest.fixture(scope="module")
def gcs():
    with gcs_endpoint() as endpoint:
        yield endpoint


@pytest.fixture
def place(request, tmp_path, monkeypatch, no_credentials):
    kind = getattr(request, "param", "disk")
    if kind == "disk":
        return Place(str(tmp_path / "reports"))
    if kind == "gs":
        environment = {"STORAGE_EMULATOR_HOST": request.getfixturevalue("gcs"), "FSSPEC_GS_TOKEN": "anon"}
    else:
        environment = request.getfixturevalue({"s3": "amazon_server", "abfs": "azure_server"}[kind]).env
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    return Place(f"{kind}://test/{uuid.uuid4().hex}")


@pytest.mark.parametrize("place", STORES, indirect=True)
def test_file_is_created_and_replaced(place):
    assert ROWS.write_csv(place.url, **ONE).report.rows_inserted == 2
    assert place.read() == [b"n", b"1", b"2"]
    with pytest.raises(jr.SpecError, match="exists; name another"):
        ROWS.write_csv(place.url, **ONE)
    with pytest.raises(jr.SpecError, match="a trial"):
        ROWS.write_csv(place.url, mode="overwrite", limit=1, **ONE)
    ROWS.filter(jr.col("n") > 1).write_csv(place.url, mode="overwrite", **ONE)
    assert (place.read(), place.names()) == ([b"n", b"2"], ["report.csv"])


def test_steps_run_in_several_tasks_and_keep_their_order(tmp_path):
    rows = jr.from_items([{"n": n} for n in range(100)]).map(lambda row: row | {"task": jr.task().partition})
    rows.union(rows).write_parquet(tmp_path / "all.parquet", mappers=4, **ONE)
    written = pq.read_table(tmp_path / "all.parquet").to_pydict()
    assert written["n"] == [*range(100), *range(100)]
    assert len(set(written["task"])) > 1

    rows.sort("n", descending=True).select("n").write_json(tmp_path / "sorted.json", reducers=3, **ONE)
    assert (tmp_path / "sorted.json").read_text().splitlines() == [f'{{"n": {n}}}' for n in reversed(range(100))]


def test_name_decides_the_compression(tmp_path):
    lines = jr.from_items(["a", "b"])
    lines.write_text(tmp_path / "a.txt.gz", **ONE)
    lines.write_text(tmp_path / "a.txt", settings={"output.compression": "gzip"}, **ONE)
    assert gzip.decompress((tmp_path / "a.txt.gz").read_bytes()) == (tmp_path / "a.txt").read_bytes() == b"a\nb\n"


def test_result_without_rows_replaces_the_file_and_keeps_its_mode(place):
    ROWS.write_csv(place.url, **ONE)
    os.chmod(place.url, 0o600)
    ROWS.filter(lambda row: False).write_csv(place.url, mode="overwrite", **ONE)
    assert place.read() in ([], [b"n"])
    assert os.stat(place.url).st_mode & 0o777 == 0o600


def test_directories_and_their_options_are_refused(tmp_path):
    for options in ({"partition_by": ["n"]}, {"max_file_bytes": 1 << 20}, {"job_id": "night"}):
        with pytest.raises(jr.SpecError, match="needs a directory"):
            ROWS.write_parquet(tmp_path / "a.parquet", **options, **ONE)
    with pytest.raises(jr.SpecError, match="needs a directory"):
        ROWS.map(dict, on_error="keep").write_json(tmp_path / "a.json", **ONE)
    with pytest.raises(jr.SpecError, match="regular file"):
        ROWS.write_csv(tmp_path, mode="overwrite", **ONE)


@pytest.mark.parametrize("place", STORES, indirect=True)
def test_file_is_published_or_withdrawn_only_once(place, monkeypatch):
    kind = StoreFileCommitter if "://" in place.url else FileCommitter
    publish = kind.publish

    def publish_twice(committer, winners):
        publish(committer, winners)
        monkeypatch.setattr(kind, "publish", publish)
        jr.from_items([{"n": 3}]).write_csv(place.url, mode="overwrite", **ONE)
        assert committer.retract() == CommitOutcome.PUBLISHED
        return publish(committer, winners)

    monkeypatch.setattr(kind, "publish", publish_twice)
    ROWS.write_csv(place.url, mode="overwrite", **ONE)
    assert place.read() == [b"n", b"3"]

    def publish_late(committer, winners):
        assert committer.retract() == CommitOutcome.WITHDRAWN
        return publish(committer, winners)

    if not place.url.startswith("abfs"):
        monkeypatch.setattr(kind, "publish", publish_late)
        with pytest.raises(jr.JobrunnerError, match="withdrawn"):
            ROWS.write_csv(place.url, mode="overwrite", **ONE)
    assert (place.read(), place.names()) == ([b"n", b"3"], ["report.csv"])


PROGRAM = """
import sys
import jobrunner as jr

jr.from_items([{"n": 9}]).write_csv(sys.argv[1], mode="overwrite", single_file=True, inline=True)
"""


@pytest.mark.parametrize("place", STORES, indirect=True)
@pytest.mark.parametrize("point", ["attempt.written", "publish.before", "publish.after"])
@pytest.mark.ci_cases("publish.before-*", "publish.after-disk")
def test_kill_leaves_a_whole_file_and_no_litter_after_the_next_run(place, point):
    ROWS.write_csv(place.url, **ONE)
    command = [sys.executable, "-c", PROGRAM, place.url]
    killed = subprocess.run(command, env=os.environ | {"JOBRUNNER_FAILPOINTS": f"commit.{point}=kill"}, check=False)
    assert killed.returncode == -signal.SIGKILL
    assert place.read() == ([b"n", b"9"] if point == "publish.after" else [b"n", b"1", b"2"])
    subprocess.run(command, check=True)
    assert (place.read(), place.names()) == ([b"n", b"9"], ["report.csv"])
