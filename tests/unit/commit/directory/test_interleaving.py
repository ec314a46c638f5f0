"""A model test of concurrent setup, publication, retraction and cleanup by successive jobs at one output.

Hypothesis steps, pauses and kills the actors one operation at a time, while a reader checks the invariants. As on the
masters, the job_lifecycle.py table selects the next step and receives every report, however late.
"""

import errno
import os
import shutil
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path

from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.master.state.job_lifecycle import (
    CLEAN_PHASES,
    ENDED_PHASES,
    JobEvent,
    JobPhase,
    commit_task_due,
    next_phase,
)
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import Winners
from jobrunner.support.errors import CommitRefused, CorruptData
from jobrunner.support.spec.plan_values import FileMode
from tests.support.commits.actors import Actor, SteppedDisk
from tests.support.commits.commit_fixtures import contents, make_commit, prepare, run_job

MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
FOREIGN = {"foreign": "mine"}
ACTORS_MAX = 8  # Concurrent actors.
EXAMPLES = int(os.environ.get("COMMIT_EXAMPLES", "30"))

Seen = dict[str, str] | None


@cache
def output_of(number: int) -> dict[str, str]:
    """Return the output that job `number` writes when run in isolation."""
    with tempfile.TemporaryDirectory(dir=MEMORY) as directory:
        run_job(make_commit(Path(directory) / "out", number))
        return contents(Path(directory) / "out")


class Disk(SteppedDisk):
    """A disk that can temporarily reject renames at the output path, as after a read-only remount."""

    def __init__(self, gate: Callable[[str], None], world: "World") -> None:
        super().__init__(gate)
        self._world = world

    def rename(self, source: str, target: str) -> None:
        self.gate(f"rename {source} {target}")
        if self._world.is_broken and target == str(self._world.output):
            raise OSError(errno.EROFS, "")
        os.rename(source, target)


class Job:
    """The masters' view of one job, and the actors working on it."""

    def __init__(self, world: "World", number: int, mode: FileMode) -> None:
        self.world = world
        self.number = number
        self.mode = mode
        self.state = JobPhase.QUEUED
        self.actors: list[tuple[TaskKind, Actor]] = []
        self.winners = Winners([], {})

    def commit(self, disk: SteppedDisk | None = None) -> DirectoryCommitter:
        return make_commit(self.world.output, self.number, mode=self.mode, disk=disk)

    def run_attempts(self) -> None:
        self.winners = prepare(self.commit())
        for event in (JobEvent.SET_UP, JobEvent.COMMIT):
            self.state = next_phase(self.state, event)

    def start(self, kind: TaskKind) -> None:
        bodies = {
            TaskKind.SETUP: lambda commit: commit.set_up(),
            TaskKind.PUBLISH: lambda commit: commit.publish(self.winners),
            TaskKind.RETRACT: lambda commit: commit.retract(),
            TaskKind.CLEANUP: lambda commit: commit.clean_up(),
        }
        body = bodies[kind]
        actor = Actor(f"{kind} of {self.number}", lambda disk: body(self.commit(Disk(disk.gate, self.world))))
        self.actors.append((kind, actor))

    def collect(self) -> None:
        """Process the reports of finished actors, in start order."""
        for kind, actor in [found for found in self.actors if found[1].is_done]:
            self.actors.remove((kind, actor))
            event = self._event(kind, actor)
            if event is not None:
                self.state = next_phase(self.state, event)
            if kind is TaskKind.SETUP and self.state in ENDED_PHASES:
                # As an agent does on learning that the job is gone.
                self.commit().clean_up()

    def _event(self, kind: TaskKind, actor: Actor) -> JobEvent | None:
        if kind is TaskKind.SETUP:
            return JobEvent.SET_UP if actor.error is None else None
        if kind is TaskKind.PUBLISH and isinstance(actor.error, CommitRefused | CorruptData):
            return JobEvent.PUBLISH_REFUSED
        if actor.error is not None:
            return None
        if kind is TaskKind.RETRACT:
            return JobEvent.WITHDRAWN if actor.result == "withdrawn" else JobEvent.PUBLISHED_AFTER_ALL
        return JobEvent.PUBLISHED if kind is TaskKind.PUBLISH else JobEvent.CLEANED_UP


class World:
    """One output, the successive jobs that write it, and a reader."""

    def __init__(self, directory: str, before: str, mode: FileMode) -> None:
        self.output = Path(directory) / "out"
        self.is_broken = False
        self.is_disturbed = False  # A third party created something at the output path.
        if before == "old":
            run_job(make_commit(self.output, 1))
        elif before == "empty":
            self.output.mkdir()
        self.before = self.look()
        self.job = Job(self, 2, mode)
        self.jobs = [self.job]
        self.newest = 1  # The newest job whose output has been observed.
        self.job.commit().write_sentinel()
        for _ in range(2):
            self.job.start(TaskKind.SETUP)

    def look(self) -> Seen:
        return contents(self.output) if self.output.exists() else None

    def actors(self) -> list[Actor]:
        return [actor for job in self.jobs for _, actor in job.actors]

    def act(self, action: str, choice: int, times: int) -> None:
        actors = self.actors()
        due = commit_task_due(self.job.state)
        if action == "start" and due is not None and len(actors) < ACTORS_MAX:
            self.job.start(due)
        elif action == "break":
            self.is_broken = not self.is_broken
        elif action == "disturb" and not self.output.exists():
            self.is_disturbed = True
            self.output.mkdir()
            (self.output / "foreign").write_text("mine")
        elif action == "kill" and actors:
            actors[choice % len(actors)].kill()
        elif action == "step" and actors:
            for _ in range(times):
                actors[choice % len(actors)].step()
                self.judge()
        self.judge()
        self.go_on()

    def go_on(self) -> None:
        """Act as the masters: process reports, then start the next step or job."""
        for job in self.jobs:
            job.collect()
        if self.job.state is JobPhase.QUEUED:
            self.job.run_attempts()
        if self.job.state in CLEAN_PHASES and len(self.jobs) < 2:
            self.job = Job(self, 3, "overwrite")
            self.jobs.append(self.job)
        self.judge()

    def judge(self) -> None:
        """Check the invariants on the state that a reader currently sees."""
        seen = self.look()
        if self.is_disturbed and seen == FOREIGN:
            return
        if seen is None or seen == {}:
            assert seen is None or self.before == {}
            stable = not self.is_disturbed and self.job.number == 2 and self.job.state in ENDED_PHASES
            assert not (stable and self.job.state in (JobPhase.COMMITTED, JobPhase.COMMITTED_CLEAN)), (
                "the committed output disappeared"
            )
            return

        # A mixed output matches none.
        number = next(number for number in (1, 2, 3) if seen == output_of(number))
        assert number >= self.newest, f"output {number} reappeared after output {self.newest}"
        self.newest = number

        second = self.jobs[0]
        if number == 1:
            assert second.state not in (JobPhase.COMMITTED, JobPhase.COMMITTED_CLEAN)
        if number == 2:
            assert second.state not in (JobPhase.QUEUED, JobPhase.RUNNING, JobPhase.FAILED, JobPhase.FAILED_CLEAN)
        if number == 3:
            assert second.state in CLEAN_PHASES and self.job.state not in (
                JobPhase.QUEUED,
                JobPhase.FAILED,
                JobPhase.FAILED_CLEAN,
            )

    def settle(self) -> None:
        """Stop injecting faults, check that all jobs finish despite paused actors, then resume those actors."""
        self.is_broken = False
        for _ in range(100):
            due = commit_task_due(self.job.state)
            if len(self.jobs) == 2 and due is None:
                break
            if due is not None:
                self.job.start(due)
                actor = self.job.actors[-1][1]
                while not actor.is_done:
                    actor.step()
                    self.judge()
            self.go_on()
        else:
            raise AssertionError("the jobs did not finish")

        settled = self.look()
        for actor in self.actors():
            while not actor.is_done:
                actor.step()
                assert self.look() == settled

        for job in self.jobs:
            job.collect()
            job.commit().clean_up()
        assert self.look() == settled

        second, third = self.jobs
        if not self.is_disturbed:
            if third.state is JobPhase.COMMITTED_CLEAN:
                assert settled == output_of(3)
            elif second.state is JobPhase.COMMITTED_CLEAN:
                assert settled == output_of(2)
            else:
                assert settled == self.before
            assert os.listdir(self.output.parent) in (["out"], [])


ACTIONS = st.tuples(
    st.sampled_from(["step"] * 12 + ["start"] * 3 + ["kill", "break"]), st.integers(0, 7), st.integers(1, 25)
)
DISTURBED = st.tuples(
    st.sampled_from(["step"] * 12 + ["start"] * 3 + ["kill", "break", "disturb"]), st.integers(0, 7), st.integers(1, 25)
)


def play(before: str, mode: FileMode, actions: list[tuple[str, int, int]]) -> None:
    directory = tempfile.mkdtemp(dir=MEMORY)
    world = World(directory, before, mode)
    try:
        world.go_on()
        for action, choice, times in actions:
            world.act(action, choice, times)
        world.settle()
    finally:
        for actor in world.actors():
            actor.kill()
        shutil.rmtree(directory)


@settings(max_examples=EXAMPLES, suppress_health_check=list(HealthCheck))
@example("old", "overwrite", [("start", 0, 1)] * 2 + [("step", 2, 25), ("step", 3, 25), ("break", 0, 1)])
@given(
    st.sampled_from(["old", "nothing", "empty"]),
    st.sampled_from(["error", "overwrite"]),
    st.lists(ACTIONS, max_size=60),
)
def test_reader_sees_old_then_nothing_then_new_under_pauses_and_crashes(
    before: str, mode: FileMode, actions: list[tuple[str, int, int]]
) -> None:
    """This core guarantee requires every operation to be harmless when delayed, repeated or interrupted."""
    play(before, mode, actions)


@settings(max_examples=EXAMPLES, suppress_health_check=list(HealthCheck))
@given(st.sampled_from(["old", "nothing"]), st.lists(DISTURBED, max_size=60))
def test_foreign_files_at_output_are_never_modified(before: str, actions: list[tuple[str, int, int]]) -> None:
    """Other programs and clusters do not honor this cluster's path lock."""
    play(before, "overwrite", actions)
