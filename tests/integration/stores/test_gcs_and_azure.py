"""Word count on GCS and Azure with the faults of test_torture.py, checking the documented guarantees.

    gcs        a fake of the real API that supports moves: parts get their final names, and outputs can be replaced
    fake-gcs   fake-gcs-server, which cannot move: files stay where they were written, and the manifest lists them
    azurite    likewise, through adlfs
    throttled  gcs, with one write a second to each name
    azure      azurite, under the rules of Azure's reference

Each store gets its own cluster, whose workers connect to it as they would to the real service.
"""

import gzip
import zlib
from collections.abc import Iterator

import pytest

import jobrunner as jr
from jobrunner.commit.reader import open_output
from jobrunner.data.storage.filesystem import open_filesystem
from jobrunner.data.storage.listing import list_inputs
from jobrunner.protocol.client import JobState
from jobrunner.support.errors import SpecError
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_faults import process_state, worker_of
from tests.support.clusters.store_torture import KILLED, Poller, StoreTestbed, testbed_on
from tests.support.stores.azure import new_azure_clients
from tests.support.stores.gcs_server import gcs_endpoint

# One job crashes at each kind of step, and its publisher three times (the task limit). Other cases are optional.
STRUCK = [
    ["commit.setup.after", "commit.attempt.synced", "commit.record.after", "commit.publish.before",
     "commit.publish.after", "commit.cleanup.trash"],
    *(pytest.param(points, marks=pytest.mark.extended) for points in KILLED[:3]),
]  # fmt: skip


SERVERS = {
    "fake-gcs": ("fake_gcs_server", "gs"),
    "azurite": ("azurite_server", "abfs"),
    "azure": ("azure_server", "abfs"),
}
VARIANTS = [pytest.param(name, marks=pytest.mark.extended) for name in ("throttled", "azure")]


@pytest.fixture(scope="module", params=["gcs", "fake-gcs", "azurite", *VARIANTS])
def shared(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreTestbed]:
    root = tmp_path_factory.mktemp(request.param)
    if request.param not in SERVERS:
        with gcs_endpoint(throttles=request.param == "throttled") as endpoint:
            with testbed_on({"STORAGE_EMULATOR_HOST": endpoint, "FSSPEC_GS_TOKEN": "anon"}, root, "gs") as made:
                made.replaces = True
                yield made
        return
    name, scheme = SERVERS[request.param]
    with new_azure_clients(), testbed_on(request.getfixturevalue(name).env, root, scheme) as made:
        yield made


@pytest.fixture
def torn(shared: StoreTestbed) -> StoreTestbed:
    return shared.ready(workers=2)


@pytest.mark.parametrize("points", STRUCK, ids=lambda points: points[0])
@pytest.mark.ci_cases("gcs-*")
def test_killed_steps_are_finished_by_other_processes(torn: StoreTestbed, points: list[str]) -> None:
    """Each step must be safe to repeat from any point, or a crash would lose or duplicate output."""
    path = torn.new_output()
    for point in points:
        torn.faults.arm(point, "kill")
    with Poller(torn.store, path, torn.text.counts):
        status = torn.submit(path).ended(240, cleanup=True)
    assert all(map(torn.faults.fired, points))
    torn.check_output(status)
    assert {word: int(count) for word, count in open_output(status.output)} == torn.text.counts


@pytest.mark.ci_cases("fake-gcs")
def test_output_is_replaced_or_rejected_before_any_work(torn: StoreTestbed) -> None:
    """A store without conditional overwrites could lose another job's output."""
    path = torn.new_output()
    status = torn.submit(path).ended(240, cleanup=True)
    if torn.replaces:
        torn.faults.arm("commit.replace.moved", "kill")
        with Poller(torn.store, path, torn.text.counts, replaces=True):
            status = torn.submit(path, replace=True).ended(240, cleanup=True)
        assert torn.faults.fired("commit.replace.moved")
    else:
        with pytest.raises(SpecError, match="no conditional overwrite"):
            torn.submit(path, replace=True)
    torn.check_output(status)


@pytest.mark.extended
def test_stale_publisher_changes_nothing(torn: StoreTestbed) -> None:
    """A paused machine resumes just before its final request."""
    path = torn.new_output()
    torn.faults.arm("commit.publish.before", "pause")
    with Poller(torn.store, path, torn.text.counts):
        handle = torn.submit(path)
        slot = torn.faults.wait_paused("commit.publish.before")
        stopped = torn.cluster.pause(torn.cluster.workers[worker_of(torn.cluster, slot)])
        status = handle.ended(240, cleanup=True)
        torn.check_output(status)
        torn.cluster.resume([slot])
        wait_until(lambda: process_state(slot) in ("", "S", "Z"), what="the zombie's step to finish")
        torn.cluster.resume(stopped)
        wait_until(lambda: not process_state(slot), what="the zombie to exit")
    torn.check_output(status)


@pytest.mark.ci_cases("azurite")
def test_failed_job_preserves_existing_files(torn: StoreTestbed) -> None:
    """A foreign _SUCCESS that appears at the output is preserved, and none of the job's files remain."""
    path = torn.new_output()
    torn.faults.arm("commit.setup.after", "pause")
    handle = torn.submit(path)
    slot = torn.faults.wait_paused("commit.setup.after")
    torn.store.put(f"{path}/_SUCCESS", b"foreign")
    torn.cluster.resume([slot])
    status = handle.ended(240, cleanup=True)
    assert status.state == JobState.FAILED and status.error is not None and "_SUCCESS" in status.error.message
    assert torn.store.list_files(path) == [f"{path}/_SUCCESS"] and torn.store.read(f"{path}/_SUCCESS")[0] == b"foreign"


def test_input_may_name_one_file(shared: StoreTestbed) -> None:
    url = f"{shared.scheme}://{shared.new_output()}/a.txt"
    filesystem, path = open_filesystem(url)
    filesystem.pipe_file(path, b"tea")
    assert jr.read_text(url).collect() == ["tea"]
    if shared.scheme == "abfs":
        filesystem.pipe_file(f"{path}/b.txt", b"milk")
        with pytest.raises(SpecError, match="both a blob and a directory"):
            jr.read_text(url).collect()


def put_encoded(shared: StoreTestbed, data: bytes, encoding: str) -> str:
    url = f"{shared.scheme}://{shared.new_output()}/a.csv"
    filesystem, path = open_filesystem(url)
    if shared.scheme == "abfs":
        from azure.storage.blob import ContentSettings

        filesystem.pipe_file(path, data, content_settings=ContentSettings(content_encoding=encoding))
    else:
        filesystem.pipe_file(path, data, fixed_key_metadata={"content_encoding": encoding})
    return url


def test_content_encoding_loses_no_rows(shared: StoreTestbed) -> None:
    data = gzip.compress(b"id\n" + b"".join(b"%d\n" % number for number in range(200_000)), compresslevel=1)
    url = put_encoded(shared, data, "gzip")
    assert jr.read_csv(url).count(inline=True, settings={"input.split_bytes": 100_000}) == 200_000
    # Our own fake of GCS keeps no encoding.
    if not shared.replaces:
        with pytest.raises(jr.JobrunnerError, match="Content-Encoding deflate"):
            jr.read_text(put_encoded(shared, zlib.compress(b"tea"), "deflate")).count(inline=True)


def test_azure_url_keeps_its_account(shared: StoreTestbed) -> None:
    if shared.scheme != "abfs":
        pytest.skip("only Azure has accounts")
    container, _, directory = shared.new_output().partition("/")
    account = open_filesystem(f"abfs://{container}")[0].service_client.account_name
    url = f"abfs://{container}@{account}.dfs.core.windows.net/{directory}"
    shared.store.put(f"{container}/{directory}/in/a.txt", b"tea")
    assert [file.url for file in list_inputs([f"{url}/in"]).files] == [f"{url}/in/a.txt"]
    jr.read_text(f"{url}/in").write_text(f"{url}/out", inline=True)
    assert jr.read_text(f"{url}/out").collect(inline=True) == ["tea"]
    with pytest.raises(SpecError, match="another account"):
        jr.read_text(url.replace(f"@{account}", "@other")).count()
