"""In-process replay of an attempt for debugging. The job's output is never modified.

A map rereads its split, which must be unchanged. A reduce first reruns all maps of its step, and any earlier steps that
they depend on. `run_inline` uses the same mechanism to run a whole job.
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

_HERE = "replay"  # Placeholder for a worker's directory id.


def plan_of(plan_file: str, attempt: AttemptId) -> tuple[JobPlan, StageSpec]:
    """Return the job's plan and the attempt's stage. Raises CorruptData, or SpecError if there is no such task."""
    plan = load_plan(plan_file)
    stages = {stage.name: stage for stage in plan.stages}
    stage = stages.get(attempt.stage)
    if stage is None:
        raise SpecError(f"{attempt}: found stage {attempt.stage!r}, allowed: {', '.join(stages)}")
    if attempt.partition >= stage.tasks:
        raise SpecError(f"{attempt}: stage {stage.name} has tasks 0 to {stage.tasks - 1}")
    return plan, stage


class Replay(msgspec.Struct):
    """A replay that writes only to the empty directory `home`. `log` receives one line per upstream task."""

    plan_file: str
    code_file: str
    home: Path
    log: Callable[[str], None]

    def run(self, attempt: AttemptId, plan: JobPlan, stage: StageSpec) -> MapDone | OutputDone:
        """Run the attempt. `plan` and `stage` come from `plan_of`.

        Propagates errors from user code, imports and I/O.
        """
        output = msgspec.structs.replace(
            plan.output, url=str(self.home / "output"), commit="directory", has_sentinel=False, hides_parts=True
        )
        plan = msgspec.structs.replace(plan, output=output)
        code = JobCode(plan, self.plan_file, load_code(self.code_file, self.plan_file).steps)
        if stage.final:
            committer_for(plan).set_up()
        return LocalAttempts(code, self.home, log=self.log).run(attempt)


class LocalAttempts:
    """An in-process substitute for a slot, for one job. Map output is stored in the directory `home`."""

    def __init__(
        self, code: JobCode, home: Path, *, storage: TaskStorage = FILES, log: Callable[[str], None] = lambda text: None
    ) -> None:
        self.plan_file, self.home, self.log, self._storage = code.plan_file, home, log, storage
        self._specs = {spec.name: spec for spec in code.plan.stages}
        self._code = code.by_stage()
        self._done: dict[AttemptId, MapDone] = {}
        (home / "blocks").mkdir()

    def run(self, attempt: AttemptId, *, schema: str = "") -> MapDone | OutputDone:
        """Run an attempt after its upstream tasks. `schema` is the schema of the tables written so far."""
        spec = self._specs[attempt.stage]
        outputs, share = "", None
        if spec.reads:
            source = self._specs[spec.reads]
            one = spec.kind is TaskKind.MAP  # A map reads only the upstream task with the same partition number.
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
        """Run the given tasks of a stage unless they already ran. Return the path of their MapOutputs file."""
        done: dict[int, MapDone] = {}
        for partition in partitions:
            attempt = AttemptId(reader.job, source.name, partition, 0)
            if attempt not in self._done:
                self.log(f"{reader}: running upstream task {source.name} {partition + 1} of {source.tasks}")
                self.run(attempt)
            done[partition] = self._done[attempt]
        file = self.home / f"outputs-{source.name}"
        file.write_bytes(msgspec.msgpack.encode(_map_outputs(done, source.tasks)))
        return str(file)


def _map_outputs(done: dict[int, MapDone], tasks: int) -> MapOutputs:
    """Build MapOutputs for local outputs. Tasks that did not run get zeros, which are never read."""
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
