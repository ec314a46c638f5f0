"""The contract of OutputCommitter, for every registered committer and for a plugin (ledger.py).

Every step runs on a new committer instance, as it would on another worker. Faults inside a step depend on the
implementation, and are tested in tests/unit/commit.
"""

import contextlib
import os
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import fsspec
import msgspec
import pytest

from jobrunner import open_output
from jobrunner.commit import registry
from jobrunner.commit.committer import DirectoryCommitter, OutputCommitter, OutputRequest
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.commit.registry import choose_committer, committer_at, committer_for, committer_named, committer_names
from jobrunner.errors import CommitRefused, JobrunnerError, SpecError
from jobrunner.ids import Token
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.storage import capabilities
from tests.contract.ledger import LedgerCommitter
from tests.support.commit_fixtures import make_plan
from tests.support.stores.fakes import FakeStore

ROOT = Path(__file__).resolve().parents[2]
Install = Callable[..., Path]


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Install]:
    """Return a function that installs a package with the given entry points, and returns its `sys.path` entry."""

    def install(**points: str) -> Path:
        name = f"plugin_{uuid.uuid4().hex}"
        info = tmp_path / "site" / f"{name}-1.dist-info"
        info.mkdir(parents=True)
        (info / "METADATA").write_text(f"Name: {name}\nVersion: 1\n")
        lines = [f"[{registry.ENTRY_POINT_GROUP}]", *(f"{name} = {target}" for name, target in points.items())]
        (info / "entry_points.txt").write_text("\n".join(lines))
        monkeypatch.syspath_prepend(info.parent)
        registry._plugins.cache_clear()
        return info.parent

    yield install
    registry._plugins.cache_clear()


def mount(store: FakeStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Serve `store` at fake://, for committers and for readers."""

    class Files(fsspec.AbstractFileSystem):  # type: ignore[misc]
        protocol, cachable = "fake", False

        def ls(self, path: str, detail: bool = True, **_: Any) -> list[dict[str, Any]]:
            children = {name.removeprefix(f"{path}/").partition("/")[0] for name in store.list_files(path)}
            return [self.info(f"{path}/{child}") for child in sorted(children)]

        def info(self, path: str, **_: Any) -> dict[str, Any]:
            if store.list_files(path):
                return {"name": path, "type": "directory", "size": 0}
            return {"name": path, "type": "file", "size": len(store.read(path)[0])}

        def cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
            return store.read(path)[0][start:end]

    fsspec.register_implementation("fake", Files, clobber=True)
    monkeypatch.setattr(capabilities, "GenericStore", lambda filesystem, scheme: store)


class Output:
    """An output URL and the committer under test."""

    def __init__(self, name: str, url: str) -> None:
        self.name, self.url = name, url

    def submit(self, number: int = 1) -> "Job":
        target = committer_named(self.name).validate(OutputRequest(self.url, "error"))
        assert target.commit == self.name
        flags = {name: getattr(target, name) for name in ("can_create", "can_swap", "can_withdraw")}
        job = Job(make_plan(number, target.url, "error", target.commit, has_sentinel=True, **flags))
        job.committer.write_sentinel()
        return job

    def lines(self) -> list[str] | None:
        """Return what a reader sees, or None if there is no output. `verify` must agree."""
        report = committer_at(self.url).verify(self.url)
        try:
            lines = list(open_output(self.url).lines())
        except SpecError:
            assert not report.ok
            return None
        assert (report.problems, report.records) == ([], len(lines))
        return lines

    def leftovers(self) -> list[Any]:
        return committer_at(self.url).open_location(self.url).leftovers()

    def collect_garbage(self) -> None:
        for leftover in self.leftovers():
            assert not leftover.is_decided
            committer_at(self.url).open_location(self.url).delete(leftover)
        assert self.leftovers() == []


class Job:
    def __init__(self, plan: Any) -> None:
        self.plan = plan

    @property
    def committer(self) -> OutputCommitter:
        return committer_for(self.plan)

    def attempt(self, partition: int, text: str, attempt: int = 0) -> Winner:
        token = Token(100 + 10 * partition + attempt)
        with self.committer.open_attempt(partition, attempt, token) as files:
            files.create(f"part-{partition:05d}.txt").write(f"{text}\n".encode(), records=1)
            return Winner(partition, attempt, token, files.seal())

    def prepare(self, *texts: str) -> Winners:
        self.committer.set_up()
        return Winners([self.attempt(partition, text) for partition, text in enumerate(texts)], {})

    def finish(self, winners: Winners) -> None:
        self.committer.publish(winners)
        self.committer.clean_up()


@pytest.fixture(params=[*committer_names(), "ledger"])
def output(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, install: Install) -> Output:
    """A committer that does not support local paths needs a URL here."""
    name = request.param
    install(ledger="tests.contract.ledger:LedgerCommitter")
    if name == "rename":
        return Output(name, f"{request.getfixturevalue('hdfs').urls['hdfs']}/contract/{tmp_path.name}")
    if name in ("multipart", "move", "manifest"):
        mount(FakeStore(name), monkeypatch)
        return Output(name, "fake://bucket/out")
    return Output(name, str(tmp_path / "out"))


# --- the contract ----------------------------------------------------------------------------------------------------


def test_steps_are_idempotent(output: Output) -> None:
    job = output.submit()
    job.committer.set_up()
    winners = job.prepare("a", "b")
    job.committer.set_up()
    job.committer.prove_access()
    job.committer.check_writable(thorough=True)
    for _ in range(2):
        job.committer.publish(winners)
        assert output.lines() == ["a", "b"]
    assert job.committer.retract() == job.committer.retract() == "published"
    assert [job.committer.clean_up(), job.committer.clean_up()] == [True, False]
    job.committer.prove_access()
    assert output.lines() == ["a", "b"] and output.leftovers() == []
    assert open_output(output.url).manifest.commit == output.name
    with pytest.raises(SpecError, match="exists"):
        output.submit(2)


def test_only_winning_attempt_is_published(output: Output) -> None:
    job = output.submit()
    job.committer.set_up()
    _, winner, _, discarded = (job.attempt(0, f"attempt {number}", number) for number in range(4))
    for _ in range(2):
        job.committer.discard_attempt(0, discarded.attempt, discarded.token)
    job.finish(Winners([winner], {}))
    assert output.lines() == ["attempt 1"] and output.leftovers() == []


def test_only_one_of_two_jobs_is_published(output: Output) -> None:
    """Jobs in different clusters share no lock, and both have passed validation."""
    first, second = output.submit(1), output.submit(2)
    winners, late = first.prepare("first"), second.prepare("second", "second")
    first.finish(winners)
    with pytest.raises(CommitRefused):
        second.committer.publish(late)
    assert second.committer.retract() == "withdrawn"
    second.committer.clean_up()
    assert output.lines() == ["first"] and output.leftovers() == []


def test_zombies_cannot_change_published_output(output: Output) -> None:
    """Workers that were presumed dead resume each kind of step after the job has finished."""
    job = output.submit()
    winners = job.prepare("winner")
    with job.committer.open_attempt(0, 1, 999) as paused:
        writer = paused.create("part-00000.txt")
        job.finish(winners)
        for step in (
            lambda: (writer.write(b"zombie\n", records=1), paused.seal()),
            job.committer.set_up,
            lambda: job.attempt(0, "zombie", 2),
            lambda: job.committer.publish(winners),
            job.committer.clean_up,
        ):
            with contextlib.suppress(JobrunnerError, OSError):
                step()
            assert output.lines() == ["winner"]
    if committer_named(output.name).discards_eagerly:
        job.committer.discard_attempt(0, 0, winners.winners[0].token)
    output.collect_garbage()
    assert output.lines() == ["winner"]


@pytest.mark.parametrize("step", ["retract", "clean_up"])
def test_aborted_job_cannot_be_published(output: Output, step: str) -> None:
    job = output.submit()
    winners = job.prepare("aborted")
    assert getattr(job.committer, step)() == ("withdrawn" if step == "retract" else True)
    with pytest.raises(JobrunnerError):
        job.committer.publish(winners)
    job.committer.clean_up()
    assert output.lines() is None and output.leftovers() == []
    following = output.submit(2)
    following.finish(following.prepare("next"))
    assert output.lines() == ["next"]


@pytest.mark.parametrize("last_step", ["write_sentinel", "seal", "publish"])
def test_crash_between_steps_leaves_whole_output_or_none(output: Output, last_step: str) -> None:
    """The cluster is lost, and an operator runs `recover` and then `gc`."""
    job = output.submit()
    if last_step != "write_sentinel":
        winners = job.prepare("a", "b")
    if last_step == "publish":
        job.committer.publish(winners)
    expected = ["a", "b"] if last_step == "publish" else None
    assert output.lines() == expected
    outcome = RecoveryOutcome.PUBLISHED if expected else RecoveryOutcome.UNDECIDED
    assert [(one.job, one.outcome) for one in committer_at(output.url).recover(output.url)] == [(job.plan.job, outcome)]
    output.collect_garbage()
    assert output.lines() == expected


# --- the registry ----------------------------------------------------------------------------------------------------


def test_plugin_commits_real_job(tmp_path: Path, install: Install) -> None:
    site, out = install(ledger="tests.contract.ledger:LedgerCommitter"), tmp_path / "out"
    (tmp_path / "in.txt").write_text("a b a\n")
    command = ["run", "examples/wordcount.py", tmp_path / "in.txt", "--output", out, "--set", "output.commit=ledger"]
    env = {**os.environ, "PYTHONPATH": os.pathsep.join([str(site), str(ROOT), os.environ.get("PYTHONPATH", "")])}
    done = subprocess.run(
        [sys.executable, "-m", "jobrunner", *command], cwd=ROOT, env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert committer_at(str(out)) is LedgerCommitter and open_output(out).manifest.commit == "ledger"
    assert sorted(Output("ledger", str(out)).lines() or ()) == ["a\t2", "b\t1"]
    assert sorted(os.listdir(out)) == ["_SUCCESS", "_data", "_ledger"] and not os.listdir(out / "_ledger")


def test_unknown_committer_error_lists_installed_ones() -> None:
    message = "found 'delta', allowed: .* directory, rename, multipart, move, manifest"
    with pytest.raises(SpecError, match=message):
        choose_committer("/out", "delta")
    plan = make_plan(1, "/out", commit="delta")
    with pytest.raises(SpecError, match=message):  # On a worker that lacks the plugin.
        committer_for(msgspec.msgpack.decode(msgspec.msgpack.encode(plan), type=type(plan)))


def test_preferred_committer_applies_only_to_urls_it_supports() -> None:
    assert choose_committer("/out", "manifest") is DirectoryCommitter
    assert choose_committer("hdfs://host/out", "manifest") is committer_named("manifest")
    assert choose_committer("hdfs://host/out") is committer_named("rename")


def test_broken_plugin_fails_only_when_used(install: Install, tmp_path: Path) -> None:
    install(missing="no_such_module:Committer", wrong="pathlib:Path", twice="a:A", directory="pathlib:Path")
    install(twice="b:B")
    for name, words in (("missing", "cannot load no_such_module"), ("wrong", "not a subclass"), ("twice", "a:A.*b:B")):
        with pytest.raises(SpecError, match=words):
            committer_named(name)
    assert committer_at(str(tmp_path)) is committer_named("directory") is DirectoryCommitter
