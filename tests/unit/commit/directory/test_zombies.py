"""Stale processes, paused before each operation and resumed after another job has taken over the output."""

import itertools
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.protocol.worker import CommitOutcome, Winners
from jobrunner.support.errors import StagingGone
from tests.support.commits.actors import Actor, SteppedDisk
from tests.support.commits.commit_fixtures import beside, contents, make_commit, prepare, run_job


@pytest.fixture
def output() -> Iterator[Path]:
    """An output on a RAM disk if available, since these tests run thousands of operations and need no durability."""
    memory = "/dev/shm"
    directory = tempfile.mkdtemp(dir=memory if os.access(memory, os.W_OK) else None)
    yield Path(directory) / "out"
    shutil.rmtree(directory)


def replacing(output: Path, number: int, disk: SteppedDisk | None = None) -> DirectoryCommitter:
    return make_commit(output, number, mode="overwrite", disk=disk)


def publisher(output: Path, winners: Winners) -> Actor:
    return Actor("publisher", lambda disk: replacing(output, 2, disk).publish(winners))


@pytest.mark.parametrize("paused_at", ["rename {output} ", "rename .* {output}$"], ids=["making way", "publishing"])
def test_stale_publisher_and_stale_setup_together_change_nothing(output: Path, paused_at: str) -> None:
    """The setup recreates the staging directory, which the publisher must not mistake for the original."""
    index, ran_out = 0, False
    while not ran_out:
        run_job(replacing(output, 1))
        replacing(output, 2).write_sentinel()
        setup = Actor("set-up", lambda disk: replacing(output, 2, disk).set_up())
        for _ in range(index):
            setup.step()
        ran_out = setup.is_done

        winners = prepare(replacing(output, 2))
        zombie = publisher(output, winners)
        while not re.match(paused_at.format(output=output), zombie.next_call):
            zombie.step()

        replacing(output, 2).publish(winners)
        replacing(output, 2).clean_up()
        run_job(replacing(output, 3), 1)
        expected = contents(output)

        setup.finish()
        zombie.finish()
        assert contents(output) == expected, index

        replacing(output, 2).clean_up()
        assert beside(output) == []
        shutil.rmtree(output)
        index += 1

    assert index > 15


@pytest.mark.parametrize("step", ["clean_up", "retract", "discard_attempt"])
def test_other_stale_steps_change_nothing(output: Path, step: str) -> None:
    """Cleanup and retraction can be paused too."""
    bodies: dict[str, Callable[[DirectoryCommitter], object]] = {
        "clean_up": lambda commit: commit.clean_up(),
        "retract": lambda commit: commit.retract(),
        "discard_attempt": lambda commit: commit.discard_attempt(5, 0, 5),
    }

    index, zombie_ran_out = 0, False
    while not zombie_ran_out:
        commit = replacing(output, 2)
        winners = prepare(commit)
        if step != "retract":
            commit.publish(winners)

        zombie = Actor(step, lambda disk: bodies[step](replacing(output, 2, disk)))
        for _ in range(index):
            zombie.step()
        zombie_ran_out = zombie.is_done

        if step == "retract":
            assert replacing(output, 2).retract() == "withdrawn"
        replacing(output, 2).clean_up()
        run_job(replacing(output, 3), 1)
        expected = contents(output)

        zombie.finish()
        assert contents(output) == expected and beside(output) == []

        shutil.rmtree(output)
        index += 1


def test_setup_aborts_if_job_is_cleaned_up_concurrently(output: Path) -> None:
    """A retry would recreate the staging directory, which would never be cleaned up again."""
    index, ran_out = 0, False
    while not ran_out:
        replacing(output, 2).write_sentinel()
        setup = Actor("set-up", lambda disk: replacing(output, 2, disk).set_up())
        while not setup.next_call.startswith("mkdir"):
            setup.step()
        for _ in range(index + 1):
            setup.step()
        ran_out = setup.is_done
        replacing(output, 2).clean_up()
        setup.finish()
        assert beside(output) == []
        assert setup.error is None if ran_out else isinstance(setup.error, StagingGone | None), setup.error
        index += 1
    assert index > 10


def test_concurrent_publishers_succeed_when_paused_at_any_operation(output: Path) -> None:
    """The leader reassigns the step if a response is lost, and both publishers must report success."""
    index, ran_out = 0, False
    while not ran_out:
        run_job(replacing(output, 1))
        winners = prepare(replacing(output, 2))
        first = publisher(output, winners)
        for _ in range(index):
            first.step()
        ran_out = first.is_done
        second = publisher(output, winners)
        while not (first.is_done and second.is_done):
            second.step()
            first.step()
        assert first.error is None and second.error is None, (first.error, second.error)
        replacing(output, 2).clean_up()
        assert set(contents(output)) == {"_SUCCESS", "part-00000.txt", "part-00001.txt"} and beside(output) == []
        shutil.rmtree(output)
        index += 1


def delayed_rename(call: str) -> Callable[[], None]:
    """Return a rename as an NFS client sends it: with the handles that its two directories have now."""
    _, source, target = call.split(" ")
    handles = [os.open(os.path.dirname(path), os.O_RDONLY) for path in (source, target)]

    def send() -> None:
        with suppress(OSError):
            os.rename(os.path.basename(source), os.path.basename(target), src_dir_fd=handles[0], dst_dir_fd=handles[1])
        for handle in handles:
            os.close(handle)

    return send


@pytest.mark.parametrize("is_published", [False, True], ids=["retracted", "published"])
@pytest.mark.parametrize("paused_at", ["rename {output} ", "rename .* {output}$"], ids=["making way", "publishing"])
def test_rename_by_handles_cannot_change_the_outcome(output: Path, paused_at: str, is_published: bool) -> None:
    """Such a rename follows the staging directory into the trash. It arrives before each operation there in turn."""

    def end_job(disk: SteppedDisk) -> CommitOutcome:
        outcome = replacing(output, 2, disk).retract()
        replacing(output, 2, disk).clean_up()
        return outcome

    for index in itertools.count():
        run_job(replacing(output, 1), 1)
        old_files = contents(output)
        winners = prepare(replacing(output, 2))
        zombie = publisher(output, winners)
        while not re.match(paused_at.format(output=output), zombie.next_call):
            zombie.step()
        send = delayed_rename(zombie.next_call)
        zombie.kill()
        if is_published:
            replacing(output, 2).publish(winners)

        successor = Actor("successor", end_job)
        for _ in range(index):
            successor.step()
        was_done = successor.is_done
        send()

        assert successor.finish().error is None
        if is_published or successor.result is CommitOutcome.PUBLISHED:
            assert successor.result is CommitOutcome.PUBLISHED
            assert list(contents(output)) == ["_SUCCESS", "part-00000.txt", "part-00001.txt"], index
        else:
            assert contents(output) == old_files, index
        assert beside(output) == []

        shutil.rmtree(output)
        if was_done:
            break
