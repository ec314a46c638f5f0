"""Runs one attempt of a job again in this process, so that its user can debug it. Writes nothing to the job's output.

A map reads its split again, which must not have changed. For a reduce, all maps of its step run again first, and before
them the steps whose output they read. `run_inline` runs all attempts of a job in the same way.
"""

from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from jobrunner.commit.committer import committer_for
from jobrunner.errors import SpecError
from jobrunner.ids import AttemptId, SessionId, Token
from jobrunner.planner.plan import JobPlan, blob_hash
from jobrunner.protocol.client import StageSpec
from jobrunner.protocol.values import Share, TaskKind
from jobrunner.protocol.worker import BlockOwner, MapDone, MapOutputs, OutputDone, Start
from jobrunner.runtime import ipc
from jobrunner.runtime.inputs import FILES, TaskStorage
from jobrunner.runtime.job_code import JobCode, load_code, load_plan

_HERE = "replay"  # Stands for the id of a worker's directory.


def plan_of(plan_file: str, attempt: AttemptId) -> tuple[JobPlan, StageSpec]:
    """Return the job's plan and the attempt's stage. Raises SpecError if the job has no such task, CorruptData."""
    plan = load_plan(plan_file)
    stages = {stage.name: stage for stage in plan.stages}
    stage = stages.get(attempt.stage)
    if stage is None:
        raise SpecError(f"{attempt}: found stage {attempt.stage!r}, allowed: {', '.join(stages)}")
    if attempt.partition >= stage.tasks:
        raise SpecError(f"{attempt}: stage {stage.name} has tasks 0 to {stage.tasks - 1}")
    return plan, stage


class Replay(msgspec.Struct):
    """Runs an attempt with all files in the empty directory `home`. `say` gets a line for each task that runs first."""

    plan_file: str
    code_file: str
    home: Path
    say: Callable[[str], None]

    def run(self, attempt: AttemptId, plan: JobPlan, stage: StageSpec) -> MapDone | OutputDone:
        """Run the attempt to its end. `plan` and `stage` come from `plan_of`.

        Raises any error of the job's functions, and of importing, reading and writing.
        """
        output = msgspec.structs.replace(
            plan.output, url=str(self.home / "output"), commit="directory", has_sentinel=False, hides_parts=True
        )
        plan = msgspec.structs.replace(plan, output=output)
        code = JobCode(plan, self.plan_file, load_code(self.code_file, self.plan_file).steps)
        if stage.final:
            committer_for(plan).set_up()
        return LocalAttempts(code, self.home, say=self.say).run(attempt)


class LocalAttempts:
    """Runs attempts of one job in this process, as a slot does. Their map output stays in the directory `home`."""

    def __init__(
        self, code: JobCode, home: Path, *, storage: TaskStorage = FILES, say: Callable[[str], None] = lambda text: None
    ) -> None:
        self.plan_file, self.home, self.say, self._storage = code.plan_file, home, say, storage
        self._specs = {spec.name: spec for spec in code.plan.stages}
        self._code = code.by_stage()
        self._done: dict[AttemptId, MapDone] = {}
        (home / "blocks").mkdir()

    def run(self, attempt: AttemptId, *, schema: str = "") -> MapDone | OutputDone:
        """Run an attempt after all tasks whose output it reads. `schema` is that of the tables written so far."""
        spec = self._specs[attempt.stage]
        outputs, share = "", None
        if spec.reads:
            source = self._specs[spec.reads]
            one = spec.kind is TaskKind.MAP  # It reads the output of the task with the same number.
            share = Share(0, attempt.partition, attempt.partition + 1) if one else None
            outputs = self._run_sources(attempt, source, [attempt.partition] if one else range(source.tasks))
        start = Start(
            attempt, Token(len(self._done) + 1), spec.kind, blob_hash(b""), spec.reads, share=share, schema=schema
        )
        run = ipc.ExecuteAttempt(
            start,
            plan=self.plan_file,
            directory=str(self.home),
            scratch=str(self.home / "scratch"),
            directory_id=_HERE,
            cluster_token="",
            outputs=ipc.Outputs(outputs),
        )
        done = self._code[spec.name].run_attempt(run, lambda: None, lambda: None, self._storage)
        if isinstance(done, MapDone):
            self._done[attempt] = done
        return done

    def _run_sources(self, reader: AttemptId, source: StageSpec, partitions: Iterable[int]) -> str:
        """Run tasks of a stage unless they are done. Return the file of their MapOutputs."""
        done: dict[int, MapDone] = {}
        for partition in partitions:
            attempt = AttemptId(reader.job, source.name, partition, 0)
            if attempt not in self._done:
                self.say(f"{reader}: its input: {source.name} {partition + 1} of {source.tasks}")
                self.run(attempt)
            done[partition] = self._done[attempt]
        file = self.home / f"outputs-{source.name}"
        file.write_bytes(msgspec.msgpack.encode(_map_outputs(done, source.tasks)))
        return str(file)


def _map_outputs(done: dict[int, MapDone], tasks: int) -> MapOutputs:
    """Describe outputs on this disk. Tasks that did not run get zeros, which nobody reads."""
    rows = [done.get(partition) for partition in range(tasks)]
    return MapOutputs(
        0,
        [BlockOwner(SessionId(0), _HERE, "")],
        [0] * tasks,
        [0] * tasks,
        [row.token if row else Token(0) for row in rows],
        [row.digest if row else 0 for row in rows],
        [row.bytes if row else 0 for row in rows],
    )
