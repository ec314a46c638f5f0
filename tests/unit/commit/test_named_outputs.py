"""Several outputs below one root: one manifest and one commit, on a disk and on each kind of object store."""

from collections.abc import Callable
from pathlib import Path

import pytest

from jobrunner import SpecError, open_output
from jobrunner.client.submission.input_check import check_directories
from jobrunner.commit.committer import OutputCommitter
from jobrunner.commit.directory.checks import check_output
from jobrunner.commit.directory.maintenance import recover
from jobrunner.commit.listing import LISTING
from jobrunner.commit.manifest import decode_manifest
from jobrunner.commit.object_store.maintenance import StoreLocation
from jobrunner.commit.reader import verify_output
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.data.storage.listing import list_sources
from jobrunner.data.storage.object_store import Kind
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.errors import CorruptData, StorageFailed
from jobrunner.support.failpoints import arm
from jobrunner.support.ids import Token
from tests.support.commits import commit_fixtures
from tests.support.stores import jobs as store_jobs
from tests.support.stores.fakes import FakeStore

# One attempt writes all three. Replacing each slash by a dash would give the last two the same staged name.
FILES = ("main/part-00000.txt", "a/b-part-00000.txt", "a-b/part-00000.txt")
PARTITIONS = ("main/k=a.b/part-00000.txt", "main/k=a_b/part-00000.txt", "a/k=~/n=1/part-00000.txt")


def stage_files(commit: OutputCommitter, names: tuple[str, ...] = FILES) -> Winners:
    commit_fixtures.set_up(commit)
    with commit.open_attempt(0, 0, 7) as files:
        for name in names:
            files.create(name, name.partition("/")[0]).write(f"{name}\n".encode(), 1)
        return Winners([Winner(0, 0, Token(7), files.seal())], {})


def publish(output: Path, number: int = 1, names: tuple[str, ...] = FILES) -> OutputCommitter:
    commit = commit_fixtures.make_commit(output, number, mode="overwrite")
    commit.publish(stage_files(commit, names))
    return commit


def test_open_output_reads_one_output_and_verify_checks_all(tmp_path: Path) -> None:
    output = tmp_path / "out"
    publish(output).clean_up()
    assert list(open_output(output).lines()) == [FILES[0]]
    assert list(open_output(output, name="a-b").lines()) == [FILES[2]]
    with pytest.raises(SpecError, match="no output named 'b'; its outputs are main, a-b, a"):
        open_output(output, name="b")
    assert (verify_output(str(output)).problems, verify_output(str(output)).parts) == ([], 3)
    (output / FILES[1]).rename(output / "a" / "stray")
    assert verify_output(str(output)).problems == [f"{FILES[1]} is missing", "a/stray is not in the manifest"]
    with pytest.raises(SpecError, match="a/stray"):
        check_output(str(output), "overwrite", ())


def test_replaced_outputs_are_hidden_from_globs_at_publication(tmp_path: Path) -> None:
    publish(tmp_path / "out").clean_up()
    publish(tmp_path / "out", 2, FILES[:2])
    assert sorted(tmp_path.rglob("*.txt")) == sorted(tmp_path / "out" / name for name in FILES[:2])


def test_root_of_several_outputs_as_input_is_the_main_output(tmp_path: Path) -> None:
    root = tmp_path / "out"
    publish(root).clean_up()

    def read(*inputs: str) -> list[str]:
        listing = check_directories(list_sources([[f"{root}{name}" for name in inputs]]), refuses=True)
        return sorted(file.url.removeprefix(f"{root}/") for file in listing.files)

    assert read("") == read("/main") == read("/*") == read("/..") == [FILES[0]]
    assert read("/a") == [FILES[1]]
    assert read("", "/a") == read("", f"/{FILES[1]}") == [FILES[1], FILES[0]]
    (root / FILES[0]).rename(root / "main" / "stray")
    with pytest.raises(SpecError, match=f"{FILES[0]} is missing and 1 more"):
        read("")


def interrupt_publication(commit: OutputCommitter, names: tuple[str, ...]) -> None:
    winners = stage_files(commit, names)
    arm("commit.move.one=error")
    try:
        with pytest.raises(StorageFailed):
            commit.publish(winners)
    finally:
        arm("")


@pytest.mark.parametrize("names", [FILES, PARTITIONS])
def test_recover_finishes_interrupted_publication_on_disk(tmp_path: Path, names: tuple[str, ...]) -> None:
    output = tmp_path / "out"
    interrupt_publication(commit_fixtures.make_commit(output), names)
    assert not output.exists()
    assert [one.outcome for one in recover(str(output))] == [RecoveryOutcome.PUBLISHED]
    assert [(output / name).read_text() for name in names] == [f"{name}\n" for name in names]
    assert verify_output(str(output)).ok


@pytest.mark.parametrize("names", [FILES, PARTITIONS])
@pytest.mark.parametrize("kind", ["multipart", "move", "manifest"])
def test_recover_finishes_interrupted_publication_on_store(kind: Kind, names: tuple[str, ...]) -> None:
    store, root = FakeStore(kind), store_jobs.OUTPUT
    commit = store_jobs.make_commit(store)
    interrupt_publication(commit, names)
    assert store.head(f"{root}/_SUCCESS") is None
    location = StoreLocation(commit.paths.url, root, store)
    assert [one.outcome for one in location.recover()] == [RecoveryOutcome.PUBLISHED]
    manifest = decode_manifest(store.read(f"{root}/_SUCCESS")[0], where=root)
    assert [part.name for part in manifest.parts] == [name for name in names if name.startswith("main/")]
    found = {part.name: store.read(f"{root}/{part.path or part.name}")[0] for part in manifest.files}
    assert found == {name: f"{name}\n".encode() for name in names} and location.leftovers() == []


@pytest.mark.parametrize("kind", ["multipart", "move", "manifest"])
def test_gc_deletes_the_partitions_of_an_undecided_job(kind: Kind) -> None:
    store = FakeStore(kind)
    commit = store_jobs.make_commit(store)
    stage_files(commit, PARTITIONS)
    location = StoreLocation(commit.paths.url, store_jobs.OUTPUT, store)
    location.delete(location.leftovers()[0])
    assert location.leftovers() == store.list_files(store_jobs.OUTPUT) == []


def test_partitions_are_hidden_until_published_and_once_replaced(tmp_path: Path) -> None:
    old = publish(tmp_path / "out", names=PARTITIONS)
    old.clean_up()
    commit = commit_fixtures.make_commit(tmp_path / "out", 2, mode="overwrite_all")
    winners = stage_files(commit, PARTITIONS[1:])
    assert len(list(tmp_path.rglob("*.txt"))) == len(PARTITIONS)
    commit.publish(winners)
    assert sorted(tmp_path.rglob("*.txt")) == sorted(tmp_path / "out" / name for name in PARTITIONS[1:])
    commit.clean_up()
    # A repeated step needs no listing.
    commit.publish(winners)


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_text("[]")])
def test_lost_or_damaged_listing_publishes_nothing(tmp_path: Path, damage: Callable[[Path], object]) -> None:
    commit = commit_fixtures.make_commit(tmp_path / "out")
    winners = stage_files(commit, PARTITIONS)
    damage(next(tmp_path.rglob(LISTING)))
    with pytest.raises(CorruptData, match="file listing"):
        commit.publish(winners)
    assert not (tmp_path / "out").exists()
