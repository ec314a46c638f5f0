"""Real HDFS through hdfs:// and webhdfs://, with kills and restarts. The unit tests' fakes must behave like it."""

import gc
import os
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from jobrunner import Count, Job
from jobrunner.client.remote.client import remote_cluster
from jobrunner.client.remote.handle import JobHandle
from jobrunner.client.remote.upload import send
from jobrunner.client.submission.preparation import prepare as prepare_job
from jobrunner.client.submission.requests import make_request
from jobrunner.commit.committer import OutputRequest
from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.directory.hdfs_disk import RenameDisk
from jobrunner.commit.reader import open_output, verify_output
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.commit.registry import choose_committer, committer_for
from jobrunner.data.storage import native_hdfs
from jobrunner.data.storage.capabilities import open_store
from jobrunner.data.storage.filesystem import open_filesystem, open_input, stat_input
from jobrunner.data.storage.hdfs import FileTree, RenameResult, open_tree, probe_renames, rename_and_check
from jobrunner.data.storage.listing import list_inputs
from jobrunner.data.storage.locations import locate_files
from jobrunner.data.storage.protection import Protection
from jobrunner.engine.resume.stores import checkpoint_store
from jobrunner.protocol.client import JobState
from jobrunner.protocol.status import JobStatus
from jobrunner.support.errors import CommitRefused, RequestRefused, SpecError, StagingGone
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.spec.plan_values import FileMode, OutputTarget
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import SETTINGS, SHORT_LEASES
from tests.support.clusters.crash_faults import process_state, worker_of
from tests.support.clusters.store_torture import KILLED, Poller
from tests.support.clusters.testbed import Testbed
from tests.support.commits.commit_fixtures import make_plan, no_sleep, open_location, prepare, run_attempt, run_job
from tests.support.jobs.crash_jobs import wordcount
from tests.support.stores.hdfs_server import webhdfs
from tests.support.stores.mini_hdfs import BLOCK_BYTES, MiniHdfs
from tests.support.stores.trees import FakeTree, MovesInside

SCHEMES = ["hdfs", "webhdfs"]
KINDS = [*SCHEMES, "fake", "fake inside", "httpfs"]
REFUSES = {*SCHEMES, "fake"}


def validate(url: str, mode: FileMode, preferred: str = "auto") -> OutputTarget:
    return choose_committer(url, preferred).validate(OutputRequest(url, mode))


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def tree(kind: str, request: pytest.FixtureRequest) -> Iterator[FileTree]:
    if kind in SCHEMES:
        tree = open_tree(request.getfixturevalue("hdfs").urls[kind])[0]
        tree.delete("/r")
        yield tree
    elif kind == "httpfs":
        with webhdfs(knows_options=False) as (url, _):
            yield open_tree(url)[0]
    else:
        yield FakeTree() if kind == "fake" else MovesInside()


def test_tree_supports_operations_needed_for_commit(tree: FileTree) -> None:
    """Missing paths are reported consistently, and no library-specific exceptions leak."""
    assert tree.info("/a") is None
    tree.make("/a/b")
    tree.make("/a/b")
    for path, data in (("/a/f", b"x" * 100_000), ("/a/empty", b"")):
        with tree.write(path) as file:
            file.write(data)
        entry = tree.info(path)
        assert entry is not None and (entry.bytes, entry.is_directory) == (len(data), False)
        assert tree.read(path) == data
    assert tree.list("/a") == ["b", "empty", "f"] and tree.list("/a/b") == []
    with pytest.raises(FileNotFoundError):
        tree.list("/nowhere")
    with pytest.raises(NotADirectoryError):
        tree.list("/a/f")
    with pytest.raises(FileNotFoundError):
        tree.read("/a/nothing")
    tree.delete("/a")
    tree.delete("/a")
    assert tree.info("/a") is None


def test_rename_results_are_determined_by_their_effect(tree: FileTree, kind: str) -> None:
    """The probe detects the rename semantics and cleans up, and misplaced renames are undone."""
    occupied = RenameResult.OCCUPIED if kind in REFUSES else RenameResult.INSIDE
    tree.make("/r")
    assert probe_renames(tree, "/r") is occupied and tree.list("/r") == []
    tree.make("/r/a/x")
    tree.make("/r/b/y")
    assert (
        rename_and_check(tree, "/r/a", "/r/b") is occupied and tree.list("/r/b") == ["y"] and tree.list("/r/a") == ["x"]
    )
    assert rename_and_check(tree, "/r/a", "/r/c") is RenameResult.DONE and tree.list("/r") == ["b", "c"]
    assert rename_and_check(tree, "/r/a", "/r/d") is RenameResult.GONE
    tree.make("/r/e")
    tree.delete_empty("/r/e")
    with pytest.raises(OSError, match="/r/b"):
        tree.delete_empty("/r/b")
    assert tree.list("/r") == ["b", "c"]


@pytest.mark.ci_cases("hdfs", "fake*", "httpfs")
def test_full_commit_protocol_works(tree: FileTree, kind: str) -> None:
    """Publication is atomic, attempts run once, and stale steps have no effect."""
    commit = commit_on(tree, kind, 1)
    winners = prepare(commit, 3)
    with pytest.raises(RequestRefused):
        run_attempt(commit, 0)
    commit.publish(winners)
    commit.publish(winners)
    commit.clean_up()
    assert tree.list("/r") == ["out"] and len(tree.list("/r/out")) == 4
    with pytest.raises(StagingGone):
        run_attempt(commit, 0, attempt=1, token=300)
    foreign = commit_on(tree, kind, 2)
    again = prepare(foreign)
    with pytest.raises(CommitRefused, match="exists"):
        foreign.publish(again)
    assert foreign.retract() == "withdrawn"
    foreign.clean_up()
    assert tree.list("/r") == ["out"] and len(tree.list("/r/out")) == 4


def commit_on(tree: FileTree, kind: str, number: int) -> DirectoryCommitter:
    plan = make_plan(number, "hdfs://host/r/out", commit="rename")
    return DirectoryCommitter(plan, disk=RenameDisk(tree, can_replace=kind in REFUSES), path="/r/out", sleep=no_sleep)


def test_webhdfs_output_is_checked_committed_read_verified_and_recovered() -> None:
    """Uses only URLs, as the CLI does. The server is the fake, so that renames can fail."""
    with webhdfs() as (host, tree):
        target = validate(f"{host}/new/out/", "error")
        url = target.url
        assert target == OutputTarget(f"{host}/new/out", "rename")
        assert list(tree.entries) == [""]

        plan = make_plan(1, url, commit="rename")
        commit = committer_for(plan)
        assert isinstance(commit, DirectoryCommitter)
        run_job(commit, 2)
        assert len(list(open_output(url))) == 2 and verify_output(url).ok
        assert len(list_inputs([url]).files) == 2
        with pytest.raises(SpecError, match=r"exists .the output of"):
            validate(url, "error")

        second = committer_for(make_plan(2, url, "overwrite", "rename"))
        winners = prepare(second, 3)  # type: ignore[arg-type]
        assert [(one.job, one.is_decided) for one in open_location(url).leftovers()] == [(job_id_from_number(2), False)]
        tree.gate = lambda request, path: stop_at(request, path, f"{url.partition('//')[2].partition('/')[2]}")
        with pytest.raises(CommitRefused):
            second.publish(winners)

        tree.gate = lambda request, path: None
        (found,) = open_location(url).recover()
        assert (found.job, found.outcome) == (job_id_from_number(2), RecoveryOutcome.PUBLISHED)
        assert open_output(url).job == job_id_from_number(2) and tree.names("/new") == ["out"]
        assert open_location(url).leftovers() == []


def stop_at(request: str, path: str, output: str) -> None:
    """Fail every rename from or to the output path."""
    if request == "rename" and f"/{output}" in path.split():
        raise OSError("the server is busy")


def test_error_of_data_node_is_not_content() -> None:
    """This happens on a real cluster while its NameNode starts."""

    def fail_reads(request: str, path: str) -> None:
        if request == "read":
            raise OSError("safe mode")

    with webhdfs() as (host, tree):
        put(f"{host}/a", b"x" * 1_000)
        tree.gate = fail_reads
        with pytest.raises(OSError, match="safe mode"):
            open_input(f"{host}/a").read()


def test_invalid_output_gives_one_line_error() -> None:
    """Where renames move into existing directories, not even an empty directory can be replaced."""
    with webhdfs(knows_options=False) as (host, tree):
        tree.make("/r/empty")
        with tree.write("/r/full/mine.csv") as file:
            file.write(b"x")
        target = validate(f"{host}/r/out", "error")
        assert target.commit == "rename" and not target.can_swap and len(target.not_promised) == 1
        for name, mode, words in (
            ("out", "overwrite", "moves into an existing directory"),
            ("empty", "error", "it must not exist"),
            ("full", "error", "is not empty"),
            ("full/mine.csv/out", "error", "cannot write"),
        ):
            with pytest.raises(SpecError, match=words) as caught:
                validate(f"{host}/r/{name}", mode)  # type: ignore[arg-type]
            assert "\n" not in str(caught.value)
        assert tree.names("/r") == ["empty", "full"]
        assert validate(f"{host}/r/out", "error", "manifest").commit == "manifest"
    with pytest.raises(SpecError, match=r"cannot write to webhdfs://127\.0\.0\.1:1/r/out"):
        validate("webhdfs://127.0.0.1:1/r/out", "error")


# --- paths and errors ------------------------------------------------------------------------------------------------


def put(url: str, data: bytes) -> None:
    filesystem, path = open_filesystem(url)
    filesystem.pipe_file(path, data)


@pytest.mark.parametrize("scheme", SCHEMES)
def test_names_are_not_parsed_as_urls(hdfs: MiniHdfs, scheme: str) -> None:
    """Both libraries would take some of these for the file `a`."""
    root, names = f"{hdfs.urls[scheme]}/names-{scheme}", ["a", "a b é", "a#1", "a%20b", "a;1", "a?1"]
    for name in names:
        put(f"{root}/{name}", name.encode())
    assert [file.url for file in list_inputs([root]).files] == [f"{root}/{name}" for name in names]
    assert [open_input(f"{root}/{name}").read().decode() for name in names] == names
    for name in names[1:]:
        tree, path = open_tree(f"{root}/{name}")
        tree.delete(path)
    assert tree.list(f"/names-{scheme}") == ["a"]


@pytest.mark.parametrize("scheme", SCHEMES)
def test_input_has_version_and_block_locations(
    hdfs: MiniHdfs, scheme: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Without the mtime, a file rewritten with the same size would go undetected."""
    monkeypatch.setenv("HADOOP_CONF_DIR", hdfs.env["HADOOP_CONF_DIR"])
    url, data = f"{hdfs.urls[scheme]}/blocks-{scheme}", os.urandom(BLOCK_BYTES + 9).hex().encode()
    put(f"{hdfs.urls['hdfs']}/blocks-{scheme}", data)
    (file,) = list_inputs([url]).files
    assert file == stat_input(url) and file.mtime_ns > 0 and open_input(url).read() == data
    extents = [(extent.start, extent.end, len(extent.hosts)) for extent in locate_files([file])[0]]
    assert extents == [(0, BLOCK_BYTES, 2), (BLOCK_BYTES, 2 * BLOCK_BYTES, 2), (2 * BLOCK_BYTES, len(data), 2)]
    job = Job(map=str.split, reduce=Count())
    built = prepare_job(make_request(job, input=url, output=tmp_path / "o"), checked_settings({}), slots=lambda: 4)
    # A tiny job may run anywhere.
    assert not built.submit.stages[0].locations


def test_default_cluster_comes_from_configuration(hdfs: MiniHdfs, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HADOOP_CONF_DIR", "HADOOP_HOME"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(SpecError, match="HADOOP_CONF_DIR"):
        list_inputs(["hdfs:///default"])
    monkeypatch.setenv("HADOOP_CONF_DIR", hdfs.env["HADOOP_CONF_DIR"])
    put(f"{hdfs.urls['hdfs']}/default/a", b"a")
    files = list_inputs(["hdfs:/default"]).files
    assert [file.url for file in files] == ["hdfs:///default/a"] and locate_files(files)
    native_hdfs.NativeHdfs.clear_instance_cache()


def test_errors_are_one_line(hdfs: MiniHdfs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HADOOP_USER_NAME", "nobody")
    monkeypatch.setattr("jobrunner.data.storage.retries.BUSY_TIMEOUT_S", 0)
    for url, words in (
        (hdfs.urls["hdfs"].replace("127.0.0.1", "localhost"), "Permission denied: user=nobody"),  # A new client.
        (hdfs.urls["hdfs"].replace("//", "//alice@"), "HADOOP_USER_NAME"),
        ("hdfs://127.0.0.1:1", "(?i)connection ?refused"),
    ):
        with pytest.raises(SpecError, match=words) as caught:
            validate(f"{url}/denied/out", "error")
        assert len(str(caught.value).splitlines()) == 1 and "org.apache" not in str(caught.value)


# --- jobs, with faults -----------------------------------------------------------------------------------------------


class HdfsTestbed(Testbed):
    hdfs: MiniHdfs

    def submit_to(self, scheme: str, path: str, *, replace: bool = False) -> JobHandle:
        root = self.hdfs.urls[scheme]
        settings = checked_settings(SETTINGS | ({"output.publish_attempts_max": 300} if scheme == "webhdfs" else {}))
        options: Any = {"output": f"{root}{path}", "reducers": 3, "mode": "overwrite" if replace else "error"}
        request = make_request(wordcount, input=f"{root}/words", **options)
        return send(remote_cluster(self.cluster.client), prepare_job(request, settings, slots=lambda: 2))

    def poller(self, path: str, *, replaces: bool = False) -> Poller:
        return Poller(open_store(f"{self.hdfs.urls['hdfs']}/")[0], path, self.text.counts, replaces=replaces)

    def check_output(self, status: JobStatus) -> None:
        assert status.state == JobState.COMMITTED and not status.warnings, status.error
        output = open_output(status.output)
        assert output.job == status.id and verify_output(status.output).ok
        assert sorted(output) == sorted(self.text.counts.items())
        tree, path = open_tree(status.output)
        assert tree.list(os.path.dirname(path)) == ["out"]


@pytest.fixture(scope="module")
def shared(hdfs: MiniHdfs, tmp_path_factory: pytest.TempPathFactory) -> Iterator[HdfsTestbed]:
    root = tmp_path_factory.mktemp("hdfs-jobs")
    with HdfsTestbed.running(root, SETTINGS | SHORT_LEASES, workers=2, slots=1) as testbed:
        testbed.hdfs = hdfs
        for file in testbed.text.directory.iterdir():
            put(f"{hdfs.urls['hdfs']}/words/{file.name}", file.read_bytes())
        yield testbed


@pytest.fixture
def bed(shared: HdfsTestbed) -> HdfsTestbed:
    return shared.ready(workers=2)


@pytest.fixture
def path(tmp_path: Path) -> str:
    return f"/jobs/{tmp_path.name}/out"


def cases(values: list[Any], in_ci: tuple[str, int]) -> list[Any]:
    """Return every value with both schemes. All but the scheme and index `in_ci` are extended."""
    return [
        pytest.param(scheme, value, id=f"{scheme}-{value if isinstance(value, str) else value[0]}",
                     marks=() if (scheme, index) == in_ci else pytest.mark.extended)
        for scheme in SCHEMES
        for index, value in enumerate(values)
    ]  # fmt: skip


@pytest.mark.parametrize(("scheme", "points"), cases(KILLED, ("hdfs", 0)))
def test_killed_steps_are_finished_by_other_processes(
    bed: HdfsTestbed, path: str, scheme: str, points: list[str]
) -> None:
    replace = "commit.replace.moved" in points
    if replace:
        bed.check(bed.submit_to(scheme, path))
    for point in points:
        bed.faults.arm(point, "kill")
    with bed.poller(path, replaces=replace):
        bed.check(bed.submit_to(scheme, path, replace=replace))
    assert all(map(bed.faults.fired, points))
    assert open_output(f"{bed.hdfs.urls[scheme]}{path}").arrow().count_rows() == len(bed.text.counts)


RESTARTS = ["commit.replace.moved", "commit.move.one"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("scheme", "point"), [*cases(RESTARTS, ("hdfs", 0)), cases(["commit.attempt.mkdir"], ("", 0))[0]]
)
def test_commit_survives_name_node_restart(bed: HdfsTestbed, path: str, scheme: str, point: str) -> None:
    """The step goes on while the NameNode is down, and then meets its safe mode. webhdfs:// needs more attempts."""
    bed.check(bed.submit_to(scheme, path))
    bed.faults.arm(point, "pause")
    with bed.poller(path, replaces=True):
        handle = bed.submit_to(scheme, path, replace=True)
        slot = bed.faults.wait_paused(point)
        with bed.hdfs.name_node_down():
            bed.cluster.resume([slot])
        bed.check(handle)


@pytest.mark.extended
@pytest.mark.parametrize("point", ["commit.move.one", "commit.replace.moved", "commit.publish.before"])
def test_stale_publisher_changes_nothing(bed: HdfsTestbed, path: str, point: str) -> None:
    """A paused machine resumes just before its next request, after another worker has published the output."""
    bed.check(bed.submit_to("hdfs", path))
    bed.faults.arm(point, "pause")
    with bed.poller(path, replaces=True):
        handle = bed.submit_to("hdfs", path, replace=True)
        slot = bed.faults.wait_paused(point)
        stopped = bed.cluster.pause(bed.cluster.workers[worker_of(bed.cluster, slot)])
        bed.check(handle)
        bed.cluster.resume([slot])
        wait_until(lambda: process_state(slot) in ("", "S", "Z"), what="the stale step to start")
        bed.cluster.resume(stopped)
        wait_until(lambda: not process_state(slot), what="the stale process to exit")
    bed.check(handle)


@pytest.mark.extended
def test_refused_publication_is_withdrawn_despite_crashes(bed: HdfsTestbed, path: str) -> None:
    """A foreign file that appears at the output is preserved, and none of the job's files remain."""
    for point in ("commit.retract.trash", "commit.retract.after"):
        bed.faults.arm(point, "kill")
    bed.faults.arm("commit.setup.after", "pause")
    handle = bed.submit_to("hdfs", path)
    slot = bed.faults.wait_paused("commit.setup.after")
    put(f"{bed.hdfs.urls['hdfs']}{path}/foreign", b"x")
    bed.cluster.resume([slot])
    assert handle.ended(200, cleanup=True).state == JobState.FAILED and bed.faults.fired("commit.retract.after")
    tree = open_tree(bed.hdfs.urls["hdfs"])[0]
    assert (tree.list(os.path.dirname(path)), tree.list(path)) == (["out"], ["foreign"])


def test_client_outlives_the_cache_that_a_fork_clears() -> None:
    """A fork, such as that of a map function's process pool, must not run the client's destructor."""
    client = weakref.ref(open_filesystem("hdfs://localhost:1/")[0].client._client)
    native_hdfs.NativeHdfs.clear_instance_cache()
    gc.collect()
    assert client() is not None


@pytest.mark.parametrize("scheme", SCHEMES)
def test_replaced_output_keeps_its_protection(hdfs: MiniHdfs, scheme: str) -> None:
    url = f"{hdfs.urls[scheme]}/protected-{scheme}/out"
    job = Job(map=lambda item: [(item, 1)])
    job.run(items=["a"], output=url, inline=True)
    tree, path = open_tree(url)
    closed = Protection(0o40750, "", "payroll", b"user:ann:r-x,group::---")
    tree.protect(path, closed)
    tree.protect(f"{path}/_SUCCESS", Protection(0o100600, "", "payroll"))

    job.run(items=["b"], output=url, mode="overwrite", inline=True)
    assert tree.protection(path) == closed
    assert {getattr(tree.protection(f"{path}/{name}"), "mode", 0) for name in tree.list(path)} == {0o100600}

    checkpoint_store(f"{url}-work").create("lineage")
    assert getattr(tree.protection(f"{path}-work/_finished/lineage"), "mode", 0) == 0o40700
